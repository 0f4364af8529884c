//! Runs a program under callgrind, and reads the instruction count between two boundaries.

use std::{fs, path::Path, process::Command};

use tempfile::TempDir;

use crate::support::process::mortal_command;

/// The output of one process.
pub struct Profile(TempDir);

impl Profile {
    pub fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    /// Returns a temporary directory that the process can work in.
    pub fn directory(&self) -> &Path {
        self.0.path()
    }

    /// Returns a command that runs `program`, which must call the function `boundary` twice.
    /// Functions that match `excluded` are not counted, nor are their callees.
    pub fn command(&self, program: &Path, boundary: &str, excluded: Option<&str>) -> Command {
        let mut command = mortal_command("valgrind".into());
        command.args(["--tool=callgrind", "--quiet", "--vgdb=no"]);
        command.arg(format!("--callgrind-out-file={}", self.0.path().join("part").display()));
        command.arg(format!("--dump-before={boundary}"));
        command.args(excluded.map(|functions| format!("--toggle-collect={functions}")));
        // Must follow `--toggle-collect`, which turns it off.
        command.arg("--collect-atstart=yes").arg(program);
        command
    }

    /// Copies the part between the boundaries to `file`, and returns its instruction count.
    pub fn save(self, file: &Path) -> u64 {
        let text = fs::read_to_string(self.0.path().join("part.2"))
            .expect("callgrind should find the boundary function; is the program stripped?");
        fs::create_dir_all(file.parent().expect("a directory")).expect("a directory for profiles");
        // `callgrind_annotate` mistakes the cost of a call that began before the first boundary for
        // the caller's own cost, because its call count is zero.
        fs::write(file, text.replace("\ncalls=0 ", "\ncalls=1 ")).expect("a writable profile");
        let total = text.lines().find_map(|line| line.strip_prefix("totals:"));
        total.and_then(|total| total.trim().parse().ok()).expect("a total in the profile")
    }
}
