//! The stored form of job records: `<writer>[ <unix_ms>[ <starts>[ <revision> <details>]]]`.
//!
//! Every version reads the fields that it knows, and ignores the rest.
//!
//! | Key on Redis | Purpose | Lifetime |
//! |---|---|---|
//! | `quorumlock:done:<name>` | Completion of `once` or `once_per` | `remember`, or 90% of the period |
//! | `quorumlock:done:<name>@occurrence:<Unix ms>` | Completion of one occurrence | Until 5 minutes after the next occurrence |
//! | `quorumlock:started:<name>` | First attempt of a `once_per` period | 90% of the period |
//! | `quorumlock:succeeded:<name>` | Success of `once_per` with less than a minute of cooldown left | 1 minute |
//! | `quorumlock:job:<name>` | History of a scheduled job | 400 days; unlimited on etcd |
//! | `quorumlock:pause:<name>` | Latest pause or resumption | 100 years; unlimited on etcd |
//! | `quorumlock:trigger:<name>` | Latest request for a run | 400 days; unlimited on etcd |
//!
//! On PostgreSQL, records are rows of `quorumlock.records`, with the same names and lifetimes. On a
//! store, the lifetimes are also the same, and the keys start with `quorumlock:/done/` and so on.
//! On etcd, the keys start with `quorumlock/done/` and so on, and leases last at least 2 s. An etcd
//! record without a deadline is valid for as long as its key exists.
//!
//! In a `job` record, the time is that of the latest occurrence that was started or skipped, or
//! `-`, and the third field counts its starts. A stored record can lack the revision and the
//! form-encoded details. `pause` and `trigger` records have the
//! same layout. `history/format.rs` lists the details.
//!
//! A removal overwrites a job's three records instead of deleting them, so that no outdated copy
//! can replace them.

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
