//! Tells a command which locks its enclosing runs have acquired.
//!
//! Each watcher appends `WATCHER:LOCK:HOLDER` to a variable that the command inherits. A watcher
//! serves one acquisition and exits before its release, so an entry ends with that acquisition,
//! even if a daemon keeps the variable and `lead` or `cron` acquires the lock again.

use std::{
    env, fmt,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
    process::{self, Command},
    str::FromStr,
};

use rustix::{
    io::Errno,
    process::{Pid, test_kill_process},
};

const VARIABLE: &str = "QUORUMLOCK_ENCLOSING";

/// A run's statement that it holds a lock, which only the servers can confirm. It consists of
/// digests, because names are long and can contain any character.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    lock: u64,
    holder: u64,
}

impl Claim {
    /// `scope` identifies the servers on which `identity` is valid, and is `None` if it is valid on all.
    pub(crate) fn new(lock: &str, identity: &str, scope: Option<&str>) -> Self {
        Self { lock: digest(lock), holder: digest((identity, scope)) }
    }

    /// Returns the claims on `lock` of the enclosing runs whose command is still running.
    pub(crate) fn inherited(lock: &str) -> Vec<Self> {
        let claims = live_entries().into_iter().map(|(_watcher, claim)| claim);
        claims.filter(|claim| claim.lock == digest(lock)).collect()
    }

    /// Passes this claim and the inherited ones to `command`. The caller must be its watcher.
    pub(super) fn export(self, command: &mut Command) {
        let mut entries: Vec<String> =
            live_entries().iter().map(|(watcher, claim)| format!("{watcher}:{claim}")).collect();
        entries.push(format!("{}:{self}", process::id()));
        command.env(VARIABLE, entries.join(" "));
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}:{:x}", self.lock, self.holder)
    }
}

impl FromStr for Claim {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (lock, holder) = text.split_once(':').ok_or("expected LOCK:HOLDER")?;
        let parse = |digits| u64::from_str_radix(digits, 16).map_err(|_| "expected a digest");
        Ok(Self { lock: parse(lock)?, holder: parse(holder)? })
    }
}

/// The result is the same in every process of one build.
fn digest(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

fn live_entries() -> Vec<(Pid, Claim)> {
    let list = env::var(VARIABLE).unwrap_or_default();
    list.split(' ').filter_map(parse_entry).filter(|(watcher, _)| is_running(*watcher)).collect()
}

fn parse_entry(entry: &str) -> Option<(Pid, Claim)> {
    let (watcher, claim) = entry.split_once(':')?;
    let watcher = watcher.parse::<i32>().ok().filter(|id| id.is_positive())?;
    Some((Pid::from_raw(watcher)?, claim.parse().ok()?))
}

/// The process of another user exists too, although it cannot be signalled.
fn is_running(process: Pid) -> bool {
    test_kill_process(process) != Err(Errno::SRCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_entries_are_parsed() {
        let claim = Claim::new("db", "host:7", None);
        assert_eq!(parse_entry(&format!("8:{claim}")), Pid::from_raw(8).zip(Some(claim)));
        for entry in ["", "8", "8:1", "8:1:x", "8:1:2:3", "0:1:2", "-1:1:2", "4294967295:1:2"] {
            assert_eq!(parse_entry(entry), None, "{entry}");
        }
    }
}
