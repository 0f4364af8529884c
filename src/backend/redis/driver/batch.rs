//! Queues outgoing operations and groups them into batches.
//!
//! A separate command costs the client more than the operation costs the server, so concurrent
//! operations are sent as one command. The driver never waits for a batch to fill.
//!
//! A batch has up to 128 operations. Under load, the driver first yields to runnable tasks so that
//! they can join it. It sorts a batch by kind without reordering the operations on any one lock, and
//! then [splits](take_call) it into calls of the lock script.

use std::collections::{VecDeque, vec_deque::Drain};

use foldhash::{HashSet, HashSetExt};

use crate::{
    backend::redis::{
        protocol::Operation,
        safety::{AdmittedId, Cleared},
    },
    types::Key,
};

/// An operation waiting to be sent.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) id: u64,
    pub(super) cleared: Cleared,
}

/// The kinds of operations, in their order within a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Mostly acquisitions.
    Other,
    Extend,
    Raise,
    Release,
}

impl Queued {
    #[allow(clippy::wildcard_enum_match_arm, reason = "any operation may keep its position")]
    fn kind(&self) -> Kind {
        match self.cleared.operation() {
            Operation::Extend { .. } => Kind::Extend,
            Operation::Raise { .. } => Kind::Raise,
            Operation::Release { .. } => Kind::Release,
            _ => Kind::Other,
        }
    }
}

/// The operations that are sent together.
#[derive(Debug)]
pub(super) enum Command<'a> {
    Single(Queued),
    /// Several operations and their marker ID.
    Batch(Vec<Queued>, &'a AdmittedId),
}

/// A FIFO queue of unsent operations.
#[derive(Debug, Default)]
pub(super) struct Outbox(VecDeque<Queued>);

impl Outbox {
    pub(super) fn put(&mut self, queued: Queued) {
        self.0.push_back(queued);
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.0.iter().any(|queued| queued.cleared.operation().key() == Some(key))
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    /// Removes the next command: a single operation, or a batch of at most `max_count`.
    pub(super) fn take<'a>(
        &mut self,
        max_count: usize,
        marker_id: Option<&'a AdmittedId>,
    ) -> Option<Command<'a>> {
        let max_count = max_count.min(self.0.len());
        match marker_id {
            Some(marker_id) if max_count > 1 => {
                let may_join = |queued: &&Queued| queued.cleared.may_join(marker_id);
                let count = self.0.iter().take(max_count).take_while(may_join).count();
                if count > 1 {
                    let batch = self.0.drain(..count).collect();
                    return Some(Command::Batch(grouped(batch), marker_id));
                }
            }
            _ => {}
        }
        self.0.pop_front().map(Command::Single)
    }
}

/// Sorts the operations by kind, so that the server can handle each kind at once. The operations on
/// each lock keep their order.
fn grouped(mut batch: Vec<Queued>) -> Vec<Queued> {
    if batch.is_sorted_by_key(Queued::kind) {
        return batch;
    }

    let mut rest: &mut [Queued] = &mut batch;
    while !rest.is_empty() {
        // A segment ends before the first operation that could overtake one on the same lock.
        let mut moved_back = HashSet::with_capacity(rest.len());
        let independent = rest.iter().take_while(|queued| {
            let key = queued.cleared.operation().key();
            if queued.kind() == Kind::Other {
                !moved_back.contains(&key)
            } else {
                moved_back.insert(key)
            }
        });
        let length = independent.count();

        // The sort is stable.
        let (segment, later) = rest.split_at_mut(length);
        segment.sort_by_key(Queued::kind);
        rest = later;
    }
    batch
}

/// Removes the operations that the next call of the lock script runs: those at the front that are
/// alike, and on distinct locks.
///
/// The script runs each step for all its locks before the next step. If a lock were repeated, a
/// later step could act on a key that has changed hands since an earlier one.
pub(super) fn take_call(batch: &mut VecDeque<Queued>) -> Drain<'_, Queued> {
    let mut locks = HashSet::with_capacity(batch.len());
    let first = batch.front().map(|queued| queued.cleared.operation());
    let mut count: usize = 0;
    for operation in batch.iter().map(|queued| queued.cleared.operation()) {
        let is_alike = first.is_some_and(|first| operation.is_like(first));
        if !is_alike || !locks.insert(operation.key().map(Key::as_str)) {
            break;
        }
        count = count.saturating_add(1);
    }
    debug_assert!(count > 0 || batch.is_empty(), "a batch has only operations on locks");
    batch.drain(..count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backend::redis::safety::MarkerId,
        types::{Key, OwnerId},
    };

    fn marker_id() -> AdmittedId {
        AdmittedId::named("m")
    }

    fn take_all(
        queued: Vec<(Operation, Option<AdmittedId>)>,
        max_count: usize,
        marker_id: Option<&AdmittedId>,
    ) -> Vec<Vec<u64>> {
        let mut outbox = Outbox::default();
        for (id, (operation, marker_id)) in (0..).zip(queued) {
            let cleared = Cleared::unchecked(operation, marker_id.map(MarkerId::Admitted));
            outbox.put(Queued { id, cleared });
        }
        std::iter::from_fn(|| {
            let batch = match outbox.take(max_count, marker_id)? {
                Command::Single(queued) => vec![queued],
                Command::Batch(batch, _) => batch,
            };
            Some(batch.iter().map(|queued| queued.id).collect())
        })
        .collect()
    }

    fn acquire(marker_id: &AdmittedId) -> (Operation, Option<AdmittedId>) {
        let (key, owner) = (Key::new("k"), OwnerId::random());
        let acquire =
            Operation::Acquire { key, owner, ttl_ms: 1, idle_ms: 0, number: 0, polling: None };
        (acquire, Some(marker_id.clone()))
    }

    fn release() -> (Operation, Option<AdmittedId>) {
        let (key, owner) = (Key::new("k"), OwnerId::random());
        (Operation::Release { key, owner }, None)
    }

    #[test]
    fn concurrent_operations_are_batched_in_order() {
        let marker_id = marker_id();
        let all = || vec![acquire(&marker_id), release(), acquire(&marker_id)];
        assert_eq!(take_all(all(), 8, Some(&marker_id)), [vec![0, 1, 2]]);
        assert_eq!(take_all(all(), 2, Some(&marker_id)), [vec![0, 1], vec![2]]);
        assert_eq!(take_all(all(), 1, Some(&marker_id)), [[0], [1], [2]]);
    }

    #[test]
    fn releases_move_behind_operations_on_other_locks_only() {
        let marker_id = marker_id();
        let other = (Operation::Release { key: Key::new("other"), owner: OwnerId::random() }, None);
        let all = vec![other, acquire(&marker_id), release(), acquire(&marker_id)];
        assert_eq!(take_all(all, 8, Some(&marker_id)), [[1, 0, 2, 3]]);
    }

    #[test]
    fn raises_and_extensions_form_groups_without_overtaking_on_one_lock() {
        let marker_id = marker_id();
        let owner = OwnerId::random();
        let token = crate::FencingToken::new(1);
        let raise =
            |name| (Operation::Raise { key: Key::new(name), owner, idle_ms: 1, token }, None);
        let extend = |name| (Operation::Extend { key: Key::new(name), owner, ttl_ms: 1 }, None);

        let all = vec![raise("a"), extend("b"), raise("c"), extend("d"), extend("a")];
        assert_eq!(take_all(all, 8, Some(&marker_id)), [[1, 3, 0, 2, 4]]);
    }

    #[test]
    fn call_has_only_alike_operations_on_distinct_locks() {
        let owner = OwnerId::random();
        let extend = |name, ttl_ms| Operation::Extend { key: Key::new(name), owner, ttl_ms };
        let release = |name| Operation::Release { key: Key::new(name), owner: OwnerId::random() };
        let operations = [
            extend("a", 1),
            extend("b", 1),
            extend("c", 2),
            release("a"),
            release("b"),
            release("a"),
        ];

        let mut batch: VecDeque<_> = (0..)
            .zip(operations)
            .map(|(id, operation)| Queued { id, cleared: Cleared::unchecked(operation, None) })
            .collect();
        let mut calls: Vec<Vec<u64>> = Vec::new();
        while !batch.is_empty() {
            calls.push(take_call(&mut batch).map(|queued| queued.id).collect());
        }
        assert_eq!(calls, [vec![0, 1], vec![2], vec![3, 4], vec![5]]);
    }

    #[test]
    fn batching_requires_the_current_marker_id() {
        let (marker_id, other) = (marker_id(), AdmittedId::named("other"));
        let all = || vec![release(), acquire(&other), release()];
        assert_eq!(take_all(all(), 8, Some(&marker_id)), [[0], [1], [2]]);
        assert_eq!(take_all(all(), 8, None), [[0], [1], [2]]);
    }

    #[test]
    fn ownerless_operations_are_not_batched() {
        let marker_id = marker_id();
        let ping = (Operation::Ping { nonce: 7 }, None);
        let all = vec![acquire(&marker_id), release(), ping, release(), release()];
        let batches: [&[u64]; 3] = [&[0, 1], &[2], &[3, 4]];
        assert_eq!(take_all(all, 8, Some(&marker_id)), batches);
    }
}
