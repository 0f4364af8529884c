//! Tracks the releases that a node has not confirmed. The worker performs the I/O.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use super::ReplyTo;
use crate::{
    backend::redis::{by_owner::ByOwner, safety::Ended},
    runtime::Moment,
    types::{Key, NodeFailure, Outcome, OwnerId},
};

/// A request to release one owner's key.
#[derive(Clone, Debug)]
pub(crate) struct Release {
    pub(crate) ended: Ended,
    /// Set for a failed attempt to resume, which restores the detached lock until this time instead.
    pub(crate) undo_until: Option<Moment>,
    pub(crate) kind: ReleaseKind,
}

/// What depends on a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseKind {
    /// A caller waits for the replies, so it overtakes the other kinds.
    Awaited,
    /// The lock stays held until it arrives.
    Background,
    /// At most a minority still has the key, so a program need not wait for it before it exits.
    Leftover,
}

impl Release {
    pub(super) fn frees_lock(&self) -> bool {
        self.kind != ReleaseKind::Leftover
    }

    pub(super) fn key(&self) -> &Key {
        self.ended.key()
    }

    /// The approximate size of the request, which names the owner, the lock, its counter and its queue.
    pub(super) fn bytes(&self) -> usize {
        let key = self.key();
        let identity = key.identity().map_or_default(str::len);
        key.as_str().len().saturating_mul(3).saturating_add(identity).saturating_add(OVERHEAD_BYTES)
    }
}

/// The size of an owner ID and of the framing of a release.
const OVERHEAD_BYTES: usize = 64;

/// Whether a release is in flight, and how it left the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Unsent,
    SentInTurn,
    SentAhead,
}

#[derive(Debug)]
struct PendingRelease {
    release: Release,
    reply_to: Option<ReplyTo>,
    progress: Progress,
    /// Whether this release blocks votes, because it was rejected or predates the node's recovery.
    missed: bool,
}

/// The pending releases of one node.
///
/// An entry is removed only when the node replies. It cannot expire with the TTL: an acquire in a
/// paused server's buffer executes later, and its TTL starts then.
#[derive(Debug)]
pub(super) struct PendingReleases {
    entries: ByOwner<PendingRelease>,
    /// May include releases that have since been sent ahead.
    to_send: VecDeque<OwnerId>,
    /// Indexes the releases that are not in flight by their key.
    unsent: BTreeSet<(Key, OwnerId)>,
    bytes_in_turn: usize,
    /// The rejected releases that await a retry, in the order of their rejection.
    to_retry: VecDeque<OwnerId>,
    missed: usize,
    /// Whether the node rejected the latest release that it answered.
    is_rejecting: bool,
    count: Arc<AtomicUsize>,
}

impl PendingReleases {
    pub(super) fn new(count: Arc<AtomicUsize>) -> Self {
        Self {
            entries: ByOwner::default(),
            to_send: VecDeque::new(),
            unsent: BTreeSet::new(),
            bytes_in_turn: 0,
            to_retry: VecDeque::new(),
            missed: 0,
            is_rejecting: false,
            count,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Release> {
        self.entries.values().map(|entry| &entry.release)
    }

    /// The size of the releases in flight that [`next`](Self::next) has returned.
    pub(super) fn bytes_in_turn(&self) -> usize {
        self.bytes_in_turn
    }

    /// Whether the node has confirmed every release that blocks votes.
    pub(super) fn caught_up(&self) -> bool {
        self.missed == 0
    }

    /// Adds a release. A second release for the same owner only replaces `reply_to`, if given.
    pub(super) fn insert(&mut self, release: Release, reply_to: Option<ReplyTo>) {
        let owner = release.ended.owner();
        if let Some(entry) = self.entries.get_mut(&owner) {
            if reply_to.is_some() {
                entry.reply_to = reply_to;
            }
            return;
        }
        self.unsent.insert((release.key().clone(), owner));
        self.to_send.push_back(owner);
        self.add(release, reply_to, Progress::Unsent);
    }

    /// Like [`insert`](Self::insert) followed by [`take_ahead`](Self::take_ahead), without queueing
    /// a new release in between.
    pub(super) fn insert_ahead(&mut self, release: Release, reply_to: Option<ReplyTo>) -> bool {
        let owner = release.ended.owner();
        if self.get(owner).is_some() {
            self.insert(release, reply_to);
            return self.take_ahead(owner);
        }
        self.add(release, reply_to, Progress::SentAhead);
        true
    }

    fn add(&mut self, release: Release, reply_to: Option<ReplyTo>, progress: Progress) {
        let owner = release.ended.owner();
        self.entries.insert(owner, PendingRelease { release, reply_to, progress, missed: false });
        self.count.store(self.entries.len(), Ordering::Relaxed);
    }

    /// Returns the owner of the next release to send, and marks it as in flight.
    pub(super) fn next(&mut self) -> Option<OwnerId> {
        while let Some(owner) = self.to_send.pop_front() {
            if self.is_unsent(owner) {
                self.set_progress(owner, Progress::SentInTurn);
                return Some(owner);
            }
        }
        None
    }

    /// Marks a release as in flight before its turn. Returns `false` if it is in flight already.
    pub(super) fn take_ahead(&mut self, owner: OwnerId) -> bool {
        let is_unsent = self.is_unsent(owner);
        if is_unsent {
            self.set_progress(owner, Progress::SentAhead);
        }
        is_unsent
    }

    /// Returns the owners whose release of `key` is not in flight.
    pub(super) fn unsent_owners(&self, key: &Key) -> Vec<OwnerId> {
        if self.unsent.is_empty() {
            return Vec::new();
        }
        let bound = |bits: u128| (key.clone(), OwnerId::of_bits(bits));
        self.unsent.range(bound(0)..=bound(u128::MAX)).map(|(_, owner)| *owner).collect()
    }

    fn is_unsent(&self, owner: OwnerId) -> bool {
        self.entries.get(&owner).is_some_and(|entry| entry.progress == Progress::Unsent)
    }

    fn set_progress(&mut self, owner: OwnerId, progress: Progress) {
        self.forget_progress(owner);
        let Some(entry) = self.entries.get_mut(&owner) else { return };
        entry.progress = progress;

        let bytes = entry.release.bytes();
        match progress {
            Progress::Unsent => {
                self.unsent.insert((entry.release.key().clone(), owner));
            }
            Progress::SentInTurn => self.bytes_in_turn = self.bytes_in_turn.saturating_add(bytes),
            Progress::SentAhead => {}
        }
    }

    /// Removes a release from the index or the total that its progress has put it in.
    fn forget_progress(&mut self, owner: OwnerId) {
        let Some(entry) = self.entries.get(&owner) else { return };
        let bytes = entry.release.bytes();
        match entry.progress {
            Progress::Unsent => {
                self.unsent.remove(&(entry.release.key().clone(), owner));
            }
            Progress::SentInTurn => self.bytes_in_turn = self.bytes_in_turn.saturating_sub(bytes),
            Progress::SentAhead => {}
        }
    }

    pub(super) fn get(&self, owner: OwnerId) -> Option<&Release> {
        self.entries.get(&owner).map(|entry| &entry.release)
    }

    /// Removes a completed release and delivers its outcome.
    pub(super) fn settle(&mut self, owner: OwnerId, outcome: Outcome) {
        self.forget_progress(owner);
        let Some(entry) = self.entries.remove(owner) else { return };
        self.is_rejecting = false;
        self.count.store(self.entries.len(), Ordering::Relaxed);

        if entry.missed {
            self.missed = self.missed.saturating_sub(1);
            // The node accepts releases again.
            self.to_send.append(&mut self.to_retry);
        }
        debug_assert!(self.missed <= self.entries.len(), "a completed release still blocks votes");

        if let Some(reply_to) = entry.reply_to {
            reply_to.send(outcome);
        }
    }

    /// Reports a failure to the caller. The release stays pending.
    pub(super) fn unanswered(&mut self, owner: OwnerId, failure: NodeFailure) {
        self.set_progress(owner, Progress::Unsent);
        if let Some(entry) = self.entries.get_mut(&owner)
            && let Some(reply_to) = entry.reply_to.take()
        {
            reply_to.send(Err(failure));
        }
    }

    /// Marks a release for resending after `NOSCRIPT`. The caller keeps waiting.
    pub(super) fn requeue(&mut self, owner: OwnerId) {
        self.set_progress(owner, Progress::Unsent);
    }

    /// Reports an error reply, and blocks votes until the release succeeds.
    pub(super) fn rejected(&mut self, owner: OwnerId, failure: NodeFailure) {
        self.unanswered(owner, failure);
        self.is_rejecting = true;
        if let Some(entry) = self.entries.get_mut(&owner) {
            if !entry.missed {
                entry.missed = true;
                self.missed = self.missed.saturating_add(1);
            }
            self.to_retry.push_back(owner);
        }
    }

    /// Queues one rejected release. The others follow if it completes.
    pub(super) fn retry_one(&mut self) {
        self.to_send.extend(self.to_retry.pop_front());
    }

    /// Queues every release that is not in flight. While the node rejects releases, it queues only one
    /// of the missed ones: each `READONLY` replaces the connection, so a new one proves no recovery.
    pub(super) fn send_again(&mut self) {
        let mut idle: Vec<_> = self.unsent.iter().map(|(_, owner)| *owner).collect();
        idle.sort_unstable();

        self.to_retry = VecDeque::new();
        self.to_send = VecDeque::new();
        for owner in idle {
            if self.is_rejecting && self.entries.get(&owner).is_some_and(|entry| entry.missed) {
                self.to_retry.push_back(owner);
            } else {
                self.to_send.push_back(owner);
            }
        }
        self.retry_one();
    }

    /// Resends the pending releases after the node recovers, and blocks votes until they complete.
    pub(super) fn start_catch_up(&mut self) {
        for entry in self.entries.values_mut() {
            entry.missed = true;
        }
        self.missed = self.entries.len();
        self.send_again();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn release(owner: OwnerId) -> Release {
        Release {
            ended: Ended::by_shutdown(Key::new("k"), owner),
            undo_until: None,
            kind: ReleaseKind::Background,
        }
    }
    use crate::types::Answer;

    fn pending_releases(owners: &[OwnerId]) -> PendingReleases {
        let mut pending_releases = PendingReleases::new(Arc::default());
        for owner in owners {
            pending_releases.insert(release(*owner), None);
        }
        pending_releases
    }

    fn sent(pending_releases: &mut PendingReleases) -> Vec<OwnerId> {
        std::iter::from_fn(|| pending_releases.next()).collect()
    }

    #[test]
    fn releases_are_sent_once_and_in_order_while_the_node_answers() {
        let owners = [OwnerId::random(), OwnerId::random(), OwnerId::random()];
        let mut pending_releases = pending_releases(&owners);
        assert_eq!(sent(&mut pending_releases), owners);
        assert_eq!(sent(&mut pending_releases), []);
        assert!(pending_releases.caught_up());
    }

    #[test]
    fn release_stays_pending_until_confirmed() {
        let owner = OwnerId::random();
        let mut pending_releases = pending_releases(&[owner]);
        for _ in 0..3 {
            assert_eq!(sent(&mut pending_releases), [owner]);
            pending_releases.unanswered(owner, NodeFailure::Unresponsive);
            assert_eq!(pending_releases.len(), 1);
            pending_releases.start_catch_up();
            assert!(!pending_releases.caught_up());
        }
        pending_releases.settle(owner, Ok(Answer::Missing));
        assert_eq!(pending_releases.len(), 0);
        assert!(pending_releases.caught_up());
    }

    #[test]
    fn catch_up_ends_when_missed_releases_complete() {
        let owners = [OwnerId::random(), OwnerId::random()];
        let mut pending_releases = pending_releases(&owners);
        pending_releases.start_catch_up();
        pending_releases.insert(release(OwnerId::random()), None);
        pending_releases.settle(owners[0], Ok(Answer::Done));
        assert!(!pending_releases.caught_up());
        pending_releases.settle(owners[1], Ok(Answer::Missing));
        assert!(pending_releases.caught_up(), "later releases do not block votes");
    }

    #[test]
    fn a_node_that_rejects_a_release_has_not_caught_up() {
        let owner = OwnerId::random();
        let mut pending_releases = pending_releases(&[owner]);
        let busy = NodeFailure::Rejected { message: "BUSY".into() };
        for _ in 0..2 {
            pending_releases.rejected(owner, busy.clone());
            assert!(!pending_releases.caught_up());
        }
        pending_releases.settle(owner, Ok(Answer::Done));
        assert!(pending_releases.caught_up());
    }

    #[test]
    fn release_that_was_sent_ahead_loses_its_turn() {
        let owners = [OwnerId::of_bits(1), OwnerId::of_bits(2)];
        let key = Key::new("k");
        let mut pending_releases = pending_releases(&owners);
        assert_eq!(pending_releases.unsent_owners(&key), owners);
        assert_eq!(pending_releases.unsent_owners(&Key::new("other")), []);

        assert!(pending_releases.take_ahead(owners[1]));
        assert!(!pending_releases.take_ahead(owners[1]));
        assert_eq!(sent(&mut pending_releases), [owners[0]]);
        assert_eq!(pending_releases.unsent_owners(&key), []);

        pending_releases.requeue(owners[1]);
        assert_eq!(pending_releases.unsent_owners(&key), [owners[1]]);
        for owner in owners {
            pending_releases.settle(owner, Ok(Answer::Done));
        }
        assert_eq!(pending_releases.unsent_owners(&key), []);
        assert_eq!(pending_releases.bytes_in_turn(), 0);
    }

    #[test]
    fn release_in_flight_is_not_resent() {
        let owners = [OwnerId::random(), OwnerId::random()];
        let mut pending_releases = pending_releases(&owners);
        let first = pending_releases.next().unwrap();
        pending_releases.send_again();
        assert_eq!(
            sent(&mut pending_releases),
            owners.iter().copied().filter(|o| *o != first).collect::<Vec<_>>()
        );
    }
}
