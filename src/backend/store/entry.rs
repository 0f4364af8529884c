//! The values that a store holds.

use std::time::Duration;

use crate::types::DETACHED;

/// The value of a key: a lock, a wait queue or a job record.
///
/// A store must return these three fields as they were written. Later versions of this crate will
/// not add a field that has to be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The holder of a lock, in at most 256 bytes. Released locks and records have none.
    pub holder: Option<String>,
    /// How long the store must keep the entry, measured from the call that wrote it. This is a whole
    /// number of milliseconds, from 1 ms to 100 years.
    pub ttl: Duration,
    /// At most 32 KiB of text without NUL characters, which only this crate interprets.
    pub data: String,
}

/// The purpose of an [`Entry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A lock under which its holder may be working. Only this kind is subject to a quarantine.
    Lock,
    /// A [detached](crate::LockGuard::detach) lock, which can last for 30 days.
    Detached,
    /// An entry without a holder: a released lock, a wait queue or a job record.
    Record,
}

impl Entry {
    /// Creates an entry from its stored fields.
    #[must_use]
    pub fn new(holder: Option<String>, ttl: Duration, data: impl Into<String>) -> Self {
        Self { holder, ttl, data: data.into() }
    }

    /// Returns the purpose of this entry.
    #[must_use]
    pub fn kind(&self) -> Kind {
        match &self.holder {
            Some(holder) if holder.starts_with(DETACHED) => Kind::Detached,
            Some(_) => Kind::Lock,
            None => Kind::Record,
        }
    }
}

/// An [`Entry`] as a store returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stored {
    /// The entry as it was written.
    pub entry: Entry,
    /// The version that `put` returned for this write.
    pub version: u64,
    /// A lower bound on the time since that `put` was called.
    pub age: Duration,
    /// The store's generation at the time of the read. It changes whenever the store may have lost writes,
    /// and never returns to an earlier value.
    ///
    /// It keeps a used [`Ticket`](crate::Ticket) from working again after a failover.
    pub epoch: u64,
    /// An estimate of how long an abandoned lock still blocks a new caller, for a store whose `age`
    /// lags far behind. Only errors report it. Defaults to zero.
    pub blocks_for: Duration,
}

impl Stored {
    /// Creates a value with a constant generation, for a store that never loses a confirmed write.
    #[must_use]
    pub fn new(entry: Entry, version: u64, age: Duration) -> Self {
        Self { entry, version, age, epoch: 0, blocks_for: Duration::ZERO }
    }

    /// Sets the [generation](Self::epoch).
    #[must_use]
    pub fn with_epoch(self, epoch: u64) -> Self {
        Self { epoch, ..self }
    }

    /// Sets [`blocks_for`](Self::blocks_for).
    #[must_use]
    pub fn with_blocks_for(self, blocks_for: Duration) -> Self {
        Self { blocks_for, ..self }
    }

    /// Returns an upper bound on the time until the entry expires, or zero if it has expired.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.entry.ttl.saturating_sub(self.age)
    }
}
