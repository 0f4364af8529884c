//! The process tree, from Linux's `/proc`. Other systems report no processes.

use std::{collections::BTreeMap, fs, iter, path::Path, process};

use rustix::process::{Pid, Signal, getpid, kill_process};

/// IDs are 0 if they are outside this PID namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) id: i32,
    pub(super) parent: i32,
    pub(super) group: i32,
    pub(super) session: i32,
    pub(super) has_terminal: bool,
    pub(super) is_stopped: bool,
    /// Clock ticks since boot.
    started: u64,
}

impl Process {
    /// Returns `None` if `/proc` is missing or shows another PID namespace, whose IDs must not be signalled.
    pub(super) fn current() -> Option<Self> {
        let is_ours = fs::read_link("/proc/self").ok()? == Path::new(&process::id().to_string());
        if is_ours && cfg!(target_os = "linux") {
            Self::read(getpid().as_raw_nonzero().get())
        } else {
            None
        }
    }

    pub(super) fn read(id: i32) -> Option<Self> {
        Self::parse(id, &String::from_utf8_lossy(&fs::read(format!("/proc/{id}/stat")).ok()?))
    }

    fn parse(id: i32, stat: &str) -> Option<Self> {
        // The process name can contain spaces and parentheses.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<i32>().ok();
        Some(Self {
            id,
            is_stopped: *fields.first()? == "T",
            parent: number(1)?,
            group: number(2)?,
            session: number(3)?,
            has_terminal: number(4)? != 0,
            started: fields.get(19)?.parse().ok()?,
        })
    }

    pub(super) fn is_older_than(&self, other: &Self) -> bool {
        (self.started, self.id) < (other.started, other.id)
    }

    pub(super) fn signal(&self, signal: Signal) {
        if let Some(id) = Pid::from_raw(self.id) {
            kill_process(id, signal).ok();
        }
    }
}

/// Makes this process the parent of its orphaned descendants, so that they stay in its tree.
pub(super) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(getpid())).ok();
}

/// Lists the selected children of this process and their descendants, including zombies. Parents come first.
pub(super) fn descendants(is_selected: impl Fn(&Process) -> bool) -> Vec<Process> {
    let Some(current) = Process::current() else { return Vec::new() };

    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let mut children: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for process in ids.filter_map(Process::read) {
        children.entry(process.parent).or_default().push(process);
    }

    let mut pending = children.remove(&current.id).unwrap_or_default();
    pending.retain(is_selected);
    let mut found = Vec::new();
    while let Some(process) = pending.pop() {
        pending.extend(children.remove(&process.id).unwrap_or_default());
        found.push(process);
    }
    found
}

/// Whether this process descends from the process `id`.
pub(crate) fn is_ancestor(id: i32) -> bool {
    iter::successors(Process::current(), |process| Process::read(process.parent))
        .any(|process| process.parent == id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_name_cannot_imitate_fields() {
        let stat = "9 (a) S 1 1 (b) T 8 7 6 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 555 0";
        let Process { parent, group, session, started, .. } = Process::parse(9, stat).unwrap();
        assert_eq!((parent, group, session, started), (8, 7, 6, 555));
    }
}
