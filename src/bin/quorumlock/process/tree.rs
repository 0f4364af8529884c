//! The process tree, from Linux's `/proc`. Other systems report no processes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, iter,
    path::Path,
    process,
};

use rustix::process::{Pid, Signal, getpgid, getpid, getsid, kill_process};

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

    /// Describes a child of `parent` that `/proc` hides, as `hidepid` does with any process that is not
    /// dumpable. It counts as newer than all others.
    fn hidden(id: i32, parent: i32, origin: &Self) -> Option<Self> {
        let pid = Some(Pid::from_raw(id)?);
        // rustix cannot return an ID outside this namespace, which the process may have inherited.
        let group = if origin.group == 0 { None } else { Some(getpgid(pid).ok()?) };
        let session = if origin.session == 0 { None } else { Some(getsid(pid).ok()?) };
        Some(Self {
            id,
            parent,
            group: Pid::as_raw(group),
            session: Pid::as_raw(session),
            has_terminal: false,
            is_stopped: false,
            started: u64::MAX,
        })
    }

    /// Returns the IDs of the children, including hidden ones. Those of a hidden process are unknown.
    fn child_ids(&self) -> Vec<i32> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.id));
        let mut ids = Vec::new();
        for thread in threads.into_iter().flatten().flatten() {
            let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            ids.extend(list.split_whitespace().filter_map(|id| id.parse::<i32>().ok()));
        }
        ids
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
///
/// `origin` is the watcher when it started. The hidden children of a hidden process appear only once
/// they are orphans.
pub(super) fn descendants(
    origin: &Process,
    is_selected: impl Fn(&Process) -> bool,
) -> Vec<Process> {
    let Some(current) = Process::current() else { return Vec::new() };

    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let mut children: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for process in ids.filter_map(Process::read) {
        children.entry(process.parent).or_default().push(process);
    }

    let mut pending = take_children(&current, origin, &mut children);
    pending.retain(is_selected);
    let mut found = Vec::new();
    while let Some(process) = pending.pop() {
        pending.extend(take_children(&process, origin, &mut children));
        found.push(process);
    }
    found
}

/// Removes the children of `parent` from the `visible` processes, and adds the hidden ones.
fn take_children(
    parent: &Process,
    origin: &Process,
    visible: &mut BTreeMap<i32, Vec<Process>>,
) -> Vec<Process> {
    let mut children = visible.remove(&parent.id).unwrap_or_default();
    let known: BTreeSet<i32> = children.iter().map(|child| child.id).collect();
    for id in parent.child_ids().into_iter().filter(|id| !known.contains(id)) {
        // The child may also have started after the scan.
        children.extend(Process::read(id).or_else(|| Process::hidden(id, parent.id, origin)));
    }
    children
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
