//! The progress of copying, which each node stores for its own records in `<prefix>copied`.
//!
//! The value is `<stage> <instance>...`. The first instance is the node's own and the others are
//! the targets, so the value stops applying when any of them restarts or loses its data.
//!
//! The cursor is stored after every 1,000 keys. After a crash, another client continues from there
//! within 10 s, once the lock `<prefix>copying` is free.

use crate::{
    backend::redis::{admission::AdmissionRecord, protocol::SCAN_START},
    types::RecordCopying,
};

/// A voting node, from its admission until it restarts or loses its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Instance {
    pub(super) index: usize,
    pub(super) id: String,
    pub(super) admission: AdmissionRecord,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The targets have all records that precede this scan cursor.
    At(String),
    Done,
    /// The last client to try was not permitted to scan.
    Denied,
}

/// The task of copying one node's records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Transfer {
    pub(super) source: Instance,
    pub(super) targets: Vec<Instance>,
}

impl Transfer {
    /// Nodes that a bootstrap or reset admitted together have nothing to copy to each other.
    pub(super) fn plan(nodes: &[Instance]) -> Vec<Self> {
        let transfer = |source: &Instance| {
            let targets = nodes.iter().filter(|node| {
                node.index != source.index && !node.admission.is_shared_with(source.admission)
            });
            Self { source: source.clone(), targets: targets.cloned().collect() }
        };
        nodes.iter().map(transfer).filter(|transfer| !transfer.targets.is_empty()).collect()
    }

    pub(super) fn encode(&self, stage: &Stage) -> String {
        let mut words = vec![match stage {
            Stage::At(cursor) => cursor.as_str(),
            Stage::Done => "done",
            Stage::Denied => "denied",
        }];
        words.push(&self.source.id);
        words.extend(self.targets.iter().map(|target| target.id.as_str()));
        words.join(" ")
    }

    /// Interprets the value that the source stores.
    pub(super) fn stage(&self, stored: Option<&str>) -> Stage {
        let words: Vec<_> = stored.unwrap_or_default().split(' ').collect();
        let applies = |source: &str, targets: &[&str]| {
            source == self.source.id
                && self.targets.iter().all(|target| targets.contains(&target.id.as_str()))
        };
        match *words.as_slice() {
            [stage, source, ref targets @ ..] if applies(source, targets) => match stage {
                "done" => Stage::Done,
                "denied" => Stage::Denied,
                cursor => Stage::At(cursor.to_owned()),
            },
            _ => Stage::At(SCAN_START.to_owned()),
        }
    }
}

/// Summarizes the stages of all transfers. `None` stands for a source that did not reply.
pub(super) fn summary(stages: &[Option<Stage>]) -> RecordCopying {
    if stages.contains(&Some(Stage::Denied)) {
        RecordCopying::Denied
    } else if stages.iter().all(|stage| *stage == Some(Stage::Done)) {
        RecordCopying::Done
    } else {
        RecordCopying::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(nodes: &[(&str, u64)]) -> Vec<Transfer> {
        let instance = |(index, &(id, unix_ms)): (usize, &(&str, u64))| Instance {
            index,
            id: id.to_owned(),
            admission: AdmissionRecord { unix_ms, is_initial: true },
        };
        Transfer::plan(&nodes.iter().enumerate().map(instance).collect::<Vec<_>>())
    }

    #[test]
    fn nodes_admitted_together_copy_nothing_to_each_other() {
        assert_eq!(plan(&[("a", 1), ("b", 1), ("c", 1)]), []);
        let transfers = plan(&[("a", 1), ("b", 1), ("c", 2)]);
        let values: Vec<_> =
            transfers.iter().map(|transfer| transfer.encode(&Stage::Done)).collect();
        assert_eq!(values, ["done a c", "done b c", "done c a b"]);
    }

    #[test]
    fn progress_applies_only_to_the_same_instances() {
        let transfer = &plan(&[("a", 1), ("b", 2), ("c", 3)])[0];
        for stage in [Stage::At("17".to_owned()), Stage::Done, Stage::Denied] {
            assert_eq!(transfer.stage(Some(&transfer.encode(&stage))), stage);
        }
        assert_eq!(transfer.stage(Some("done a c d b")), Stage::Done);
        for stale in [None, Some("done"), Some("done a b"), Some("17 x b c"), Some("done b a c")] {
            assert_eq!(transfer.stage(stale), Stage::At(SCAN_START.to_owned()), "{stale:?}");
        }
    }
}
