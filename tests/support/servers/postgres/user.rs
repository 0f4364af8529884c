//! Runs programs as a user other than root.

use std::{fs, os::unix::fs::chown, path::Path, process::Command};

use rustix::process::getuid;

use crate::process::dies_with_us;

/// PostgreSQL refuses to run as root, so root uses the first of these users that exists.
const USERS: [&str; 2] = ["postgres", "nobody"];

/// The user that runs PostgreSQL, or `None` for the current user.
pub(super) struct Unprivileged(Option<User>);

struct User {
    name: &'static str,
    uid: u32,
    gid: u32,
}

impl Unprivileged {
    pub(super) fn find() -> Self {
        if !getuid().is_root() {
            return Self(None);
        }
        let users = fs::read_to_string("/etc/passwd").expect("a list of users");
        let find = |name: &'static str| {
            let line = users.lines().find(|line| line.split(':').next() == Some(name))?;
            let mut ids = line.split(':').skip(2).map_while(|field| field.parse().ok());
            Some(User { name, uid: ids.next()?, gid: ids.next()? })
        };
        let user = USERS.into_iter().find_map(find);
        Self(Some(user.expect("PostgreSQL needs a user other than root")))
    }

    pub(super) fn give(&self, path: &Path) {
        if let Self(Some(user)) = self {
            chown(path, Some(user.uid), Some(user.gid)).expect("we are root");
        }
    }

    /// Builds a command that runs as this user. It receives `signal` when the test process exits.
    pub(super) fn command(&self, program: &Path, signal: Option<&str>) -> Command {
        // Changing user clears the parent-death signal, so a single `setpriv` must do both.
        let dies = ["--pdeathsig", signal.unwrap_or_default()];
        let dies: &[&str] = if signal.is_some() && dies_with_us() { &dies } else { &[] };
        let mut command = match &self.0 {
            Some(user) => {
                let mut command = Command::new("setpriv");
                command.args(["--reuid", user.name, "--regid", &user.gid.to_string()]);
                command.arg("--clear-groups").args(dies);
                command
            }
            None if dies.is_empty() => return Command::new(program),
            None => {
                let mut command = Command::new("setpriv");
                command.args(dies);
                command
            }
        };
        command.arg(program);
        command
    }
}
