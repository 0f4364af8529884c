//! What each node said to one operation, and how that reads.

use std::fmt;

use super::node::{Answer, NodeFailure, NodeName, Outcome};

/// What came of one operation on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeOutcome {
    /// Not known yet: the quorum was decided without it, or nobody waits for it.
    Pending,
    /// The node answered.
    Answered(Answer),
    /// The node gave no usable answer. Neither a grant nor a refusal.
    Failed(NodeFailure),
}

impl NodeOutcome {
    /// Whether the node granted, or did as asked.
    pub(crate) const fn is_done(&self) -> bool {
        matches!(self, Self::Answered(Answer::Done | Answer::Counted(_) | Answer::PassedOn))
    }
}

impl From<Outcome> for NodeOutcome {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Ok(answer) => Self::Answered(answer),
            Err(failure) => Self::Failed(failure),
        }
    }
}

impl fmt::Display for NodeOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fmt_after(f, "granted")
    }
}

impl NodeOutcome {
    /// `done` is what the node did if it did as asked.
    fn fmt_after(&self, f: &mut fmt::Formatter<'_>, done: &str) -> fmt::Result {
        match self {
            Self::Pending => f.write_str("not waited for"),
            Self::Answered(Answer::Done) => f.write_str(done),
            Self::Answered(Answer::PassedOn) => f.write_str("released, and called the next"),
            Self::Answered(Answer::Counted(number)) => write!(f, "granted with {number}"),
            Self::Answered(Answer::Missing) => f.write_str("no such key"),
            Self::Answered(
                Answer::Taken { remaining: Some(remaining) }
                | Answer::Queued { remaining: Some(remaining) },
            ) => {
                write!(f, "held by another owner for {remaining:?} more")
            }
            Self::Answered(
                Answer::Taken { remaining: None } | Answer::Queued { remaining: None },
            ) => f.write_str("held by a key without ttl, which only a person can remove"),
            Self::Failed(failure) => write!(f, "{failure}"),
        }
    }
}

/// What came of one operation on one node, and which node it was.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeReport {
    /// The node: `host:port`.
    pub node: NodeName,
    /// What came of it.
    pub outcome: NodeOutcome,
}

impl fmt::Display for NodeReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.node, self.outcome)
    }
}

/// One outcome per node, in the order in which the nodes were configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeReports(pub(crate) Vec<NodeReport>);

impl NodeReports {
    /// The reports, one per node.
    #[must_use]
    pub fn as_slice(&self) -> &[NodeReport] {
        &self.0
    }

    /// The reports, one per node.
    pub fn iter(&self) -> std::slice::Iter<'_, NodeReport> {
        self.0.iter()
    }

    fn count(&self, of: impl Fn(&NodeOutcome) -> bool) -> usize {
        self.0.iter().filter(|report| of(&report.outcome)).count()
    }

    /// How many nodes granted, or did as asked.
    #[must_use]
    pub fn done(&self) -> usize {
        self.count(NodeOutcome::is_done)
    }

    /// How many nodes gave no usable answer.
    #[must_use]
    pub fn failed(&self) -> usize {
        self.count(|outcome| matches!(outcome, NodeOutcome::Failed(_)))
    }
}

impl<'a> IntoIterator for &'a NodeReports {
    type Item = &'a NodeReport;
    type IntoIter = std::slice::Iter<'a, NodeReport>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl fmt::Display for NodeReports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        DisplayReports { nodes: self, done: "granted" }.fmt(f)
    }
}

/// What each node said to something else than an acquire.
pub(crate) struct DisplayReports<'a> {
    nodes: &'a NodeReports,
    done: &'static str,
}

impl fmt::Display for DisplayReports<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, report) in self.nodes.iter().enumerate() {
            let between = if i > 0 { "; " } else { "" };
            write!(f, "{between}{}: ", report.node)?;
            report.outcome.fmt_after(f, self.done)?;
        }
        Ok(())
    }
}

pub(crate) const fn extended(nodes: &NodeReports) -> DisplayReports<'_> {
    DisplayReports { nodes, done: "extended" }
}

pub(crate) const fn remembered(nodes: &NodeReports) -> DisplayReports<'_> {
    DisplayReports { nodes, done: "remembers it" }
}

pub(crate) const fn released(nodes: &NodeReports) -> DisplayReports<'_> {
    DisplayReports { nodes, done: "released" }
}

/// What a [`Locker::shutdown`](crate::Locker::shutdown) left undone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Drained {
    /// Nodes that had not answered all releases by the end, and how many releases: what they may
    /// still hold goes with its ttl, counted from when the node executed the acquire.
    pub unanswered: Vec<(NodeName, usize)>,
}
