//! The stored form of job records: `<writer>[ <unix_ms>[ <starts>[ <revision> <details>]]]`.
//!
//! Every version reads the fields that it knows, and ignores the rest.

use std::time::Duration;

use super::node::NodeFailure;

/// The failure of a write whose revision does not exceed the stored one.
pub(crate) fn superseded() -> NodeFailure {
    NodeFailure::Rejected { message: "another client has updated the job's record".to_owned() }
}

/// A stored job record. Newer records compare greater.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Record {
    /// The time in the record's value, if any.
    pub(crate) unix_ms: Option<u64>,
    /// The number of starts in a history record.
    pub(crate) starts: u32,
    /// Counts the updates of a record that is rewritten. Zero if its writer does not count them.
    pub(crate) revision: u64,
    /// Form-encoded fields that depend on the kind of record. They break ties between the copies
    /// of one revision, so that every reader chooses the same one.
    pub(crate) details: String,
    pub(crate) remaining: Duration,
}

impl Record {
    pub(crate) fn parse(value: &str, remaining: Duration) -> Self {
        let field = |index: usize| value.split(' ').nth(index).unwrap_or_default();
        Self {
            unix_ms: field(1).parse().ok(),
            starts: field(2).parse().unwrap_or(0),
            revision: field(3).parse().unwrap_or(0),
            details: field(4).to_owned(),
            remaining,
        }
    }

    pub(crate) fn encode(&self, writer: &str) -> String {
        let Self { unix_ms, starts, revision, details, .. } = self;
        let time = unix_ms.map_or("-".to_owned(), |unix_ms| unix_ms.to_string());
        format!("{writer} {time} {starts} {revision} {details}")
    }
}
