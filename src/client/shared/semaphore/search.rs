//! Decides which slots to try without waiting, and when a semaphore counts as full.
//!
//! A search tries the slots that it believes to be free. After a refusal, it reads all slots and
//! starts again. It tries each slot at most once after a refusal, so it always ends.

use std::collections::BTreeSet;

use crate::types::AcquireError;

pub(super) struct Search {
    /// The latest request that was made before the search began.
    pub(super) position: u64,
    /// The slots to try, last first.
    candidates: Vec<usize>,
    refused: BTreeSet<usize>,
    /// The latest failure.
    error: Option<AcquireError>,
    /// Whether another read would find nothing new.
    is_over: bool,
}

#[derive(Debug, PartialEq)]
pub(super) enum Next {
    Read,
    /// Try any slot, because only a refusal can report the nodes' replies.
    TryAny,
    Fail(AcquireError),
}

impl Search {
    pub(super) fn new(position: u64, candidates: Vec<usize>) -> Self {
        Self { position, candidates, refused: BTreeSet::new(), error: None, is_over: false }
    }

    pub(super) fn candidate(&mut self) -> Option<usize> {
        self.candidates.pop()
    }

    /// Excludes a slot that this client holds, whatever a read reports.
    pub(super) fn skip(&mut self, slot: usize) {
        self.refused.insert(slot);
    }

    pub(super) fn refused(&mut self, slot: usize, error: AcquireError) {
        self.refused.insert(slot);
        self.failed(error);
    }

    /// Discards the candidates. Any error but contention ends the search, and is its result.
    pub(super) fn failed(&mut self, error: AcquireError) {
        self.candidates.clear();
        self.is_over |= !error.is_contended();
        if self.error.as_ref().is_none_or(AcquireError::is_contended) {
            self.error = Some(error);
        }
    }

    /// Takes the slots that a read did not find held, best last.
    pub(super) fn read(&mut self, mut slots: Vec<usize>) {
        slots.retain(|slot| !self.refused.contains(slot));
        self.is_over = slots.is_empty();
        self.candidates = slots;
    }

    /// Decides how to continue once no candidate is left and no attempt is in flight.
    pub(super) fn next(&self, earlier: Option<&AcquireError>) -> Next {
        if !self.is_over {
            return Next::Read;
        }
        match self.error.as_ref().or(earlier) {
            Some(error) => Next::Fail(error.clone()),
            None => Next::TryAny,
        }
    }
}
