//! Determines the current holder of a lock.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::time::timeout_at;

use crate::{
    backend::{
        interface::PolledLock,
        limits::throttle::Kind,
        redis::{
            link::{RedisNode, StoredLock},
            protocol::{
                raw_keys::is_own_value,
                readers::{KeyOwner, owners},
                script::digest,
            },
            quorum::Quorum,
        },
    },
    runtime::{Moment, due_after},
    types::{
        AcquireError, Answer, ErrorCode, Holder, Key, NodeFailure, NodeOutcome, OwnerId, quorum,
        skew::is_plausible,
    },
};

/// How long a listing waits for the nodes that it does not need to determine the holders.
const LEFTOVER_TIMEOUT: Duration = Duration::from_millis(200);

/// The value and remaining TTL of the key on one node, if it exists.
type Response = Option<(String, Duration)>;

/// Interprets a node's key as a lock.
///
/// A raw key can contain anything. A foreign string is replaced by its digest, so that it is not parsed as a
/// reservation or an identity. A key of another type is not a lock.
fn as_lock(read: Result<Response, NodeFailure>, is_raw: bool) -> Result<Response, NodeFailure> {
    match read {
        Ok(response) if !is_raw => Ok(response.filter(|(_, left)| *left != Duration::MAX)),
        Ok(Some((value, left))) if !is_own_value(&value, left) => Ok(Some((digest(&value), left))),
        Err(failure) if is_raw && failure.error_code() == Some(ErrorCode::WrongType) => Ok(None),
        read => read,
    }
}

/// The keys that one owner has on the nodes.
#[derive(Default)]
struct Keys {
    remaining: Vec<Duration>,
    /// A downgrade may not have reached all nodes.
    is_reader: bool,
}

/// Returns each owner's keys. A reservation is not a key of its owner.
fn keys_by_owner(responses: &[Response]) -> BTreeMap<String, Keys> {
    let mut by_value: BTreeMap<String, Keys> = BTreeMap::new();
    for (value, left) in responses.iter().flatten().filter(|(value, _)| !value.starts_with('!')) {
        for KeyOwner { value, remaining, is_reader } in owners(value, *left) {
            let keys = by_value.entry(value).or_default();
            keys.remaining.push(remaining);
            keys.is_reader |= is_reader;
        }
    }
    by_value
}

/// Whether no owner can have a quorum, whatever the nodes that have not replied hold.
fn is_free(responses: &[Response], nodes: usize) -> bool {
    let max_keys =
        keys_by_owner(responses).values().map(|keys| keys.remaining.len()).fold(0, usize::max);
    max_keys.saturating_add(nodes.saturating_sub(responses.len())) < quorum(nodes)
}

/// Returns the owner that has the key on a quorum of `nodes`, if any. Of several readers, that is the oldest.
fn quorum_holder(responses: &[Response], nodes: usize) -> Option<Holder> {
    quorum_holders(responses, nodes).next()
}

/// Returns the writer or the readers that have the key on a quorum of `nodes`.
fn quorum_holders(responses: &[Response], nodes: usize) -> impl Iterator<Item = Holder> {
    keys_by_owner(responses).into_iter().filter_map(move |(value, mut keys)| {
        // The lock lasts until fewer than a quorum of its keys remain.
        keys.remaining.sort_unstable_by(|a, b| b.cmp(a));
        let remaining = keys.remaining.get(quorum(nodes).saturating_sub(1)).copied()?;

        Some(Holder {
            identity: value.split_once('@').map_or_default(|(_, identity)| identity).to_owned(),
            owner: value,
            remaining,
            waiters: None,
            requested_ago: None,
            is_reader: keys.is_reader,
        })
    })
}

/// Returns the time of the request that stored `value`, if its owner ID records one.
pub(super) fn requested_at(value: &str) -> Option<u64> {
    // A value of format 1 has no identity, and its ID is random.
    OwnerId::parse(value.split_once('@')?.0)?.unix_ms()
}

fn requested_ago(value: &str, now_ms: u64) -> Option<Duration> {
    let requested_ms = requested_at(value)?;
    is_plausible(requested_ms, now_ms)
        .then(|| Duration::from_millis(now_ms.saturating_sub(requested_ms)))
}

fn with_age(holder: Holder, quorum: &Quorum) -> Holder {
    let requested_ago = requested_ago(&holder.owner, quorum.registry.server_unix_ms());
    Holder { requested_ago, ..holder }
}

/// Describes a node's response for an error report.
fn answer(response: &Response) -> Answer {
    match response {
        None => Answer::Missing,
        Some((_, left)) if *left == Duration::MAX => Answer::Taken { remaining: None },
        Some((_, left)) => Answer::Taken { remaining: Some(*left) },
    }
}

/// Returns the owner that has the lock's key on a quorum of nodes, or `None` if no owner can have a quorum.
/// Fails if the replies that arrive within `node_timeout` prove neither.
pub(crate) async fn holder(
    quorum: &Quorum,
    key: &Key,
    node_timeout: Duration,
) -> Result<Option<Holder>, AcquireError> {
    let started = quorum.clock.now();
    let nodes = quorum.drivers.len();
    let mut reads = quorum.read(Kind::Lookup, key, 0..nodes, node_timeout).await?;
    let mut responses = Vec::new();
    // The outcomes are only for the error.
    let mut outcomes = vec![NodeOutcome::Pending; nodes];

    // Collect the replies, and stop as soon as they decide the result.
    while let Some((index, read)) = reads.next().await {
        let Some(outcome) = outcomes.get_mut(index) else { continue };
        let response = match as_lock(read, quorum.has_raw_keys()) {
            Ok(response) => response,
            Err(failure) => {
                *outcome = NodeOutcome::Failed(failure);
                continue;
            }
        };

        *outcome = NodeOutcome::Answered(answer(&response));
        responses.push(response);
        if let Some(holder) = quorum_holder(&responses, nodes) {
            return Ok(Some(with_age(holder, quorum)));
        }
        if is_free(&responses, nodes) {
            return Ok(None);
        }
    }
    Err(AcquireError::NoQuorum(quorum.failed_attempt(&outcomes, started)))
}

pub(super) async fn stored_owners(quorum: &Quorum, key: Key, limit: Duration) -> Vec<String> {
    let mut owners = Vec::new();
    let Ok(mut reads) = quorum.read(Kind::Step, &key, 0..quorum.drivers.len(), limit).await else {
        return owners;
    };
    while let Some((_, reply)) = reads.next().await {
        if let Ok(Some((value, _))) = reply {
            owners.push(value);
        }
    }
    owners
}

/// Interprets the replies of a periodic read. Returns `None` if they are inconclusive.
pub(super) fn polled(quorum: &Quorum, replies: Vec<Response>) -> Option<PolledLock> {
    let interpret = |reply: Response| as_lock(Ok(reply), quorum.has_raw_keys()).ok();
    let responses: Vec<_> = replies.into_iter().filter_map(interpret).collect();
    let holder = quorum_holder(&responses, quorum.drivers.len());
    (holder.is_some() || is_free(&responses, quorum.drivers.len())).then(|| PolledLock::of(holder))
}

/// The replies about one lock of a listing.
#[derive(Clone, Default)]
struct LockReplies {
    responses: Vec<Response>,
    /// The longest queue on any node.
    waiters: Option<usize>,
}

impl LockReplies {
    /// Returns a detached lock that too few nodes have. It still takes away their votes.
    fn leftover(&self) -> Option<Holder> {
        let holders = self
            .responses
            .iter()
            .filter_map(|response| quorum_holder(std::slice::from_ref(response), 1));
        holders.filter(Holder::is_detached).max_by_key(|holder| holder.remaining)
    }

    fn record(&mut self, stored: Option<StoredLock>, is_raw: bool) {
        let response = match stored {
            None => None,
            Some(StoredLock { value: None, .. }) if is_raw => None,
            Some(StoredLock { value: Some(value), remaining, .. }) if is_raw => {
                as_lock(Ok(Some((value, remaining))), is_raw).unwrap_or(None)
            }
            // Without raw keys, any key blocks the lock, whatever its type or TTL.
            Some(StoredLock { value, remaining, waiters }) => {
                self.waiters = self.waiters.max(waiters);
                Some((value.unwrap_or_default(), remaining))
            }
        };
        self.responses.push(response);
    }
}

/// The replies that [`holders`] has received so far.
struct Listing<'a> {
    quorum: &'a Quorum,
    nodes: usize,
    locks: Vec<LockReplies>,
    /// Each node's outcome, for the error. A node counts as successful unless its read has failed.
    outcomes: Vec<NodeOutcome>,
}

impl<'a> Listing<'a> {
    fn new(quorum: &'a Quorum, nodes: usize, lock_count: usize) -> Self {
        let outcomes = vec![NodeOutcome::Answered(Answer::Done); nodes];
        let locks = vec![LockReplies::default(); lock_count];
        Self { quorum, nodes, locks, outcomes }
    }

    /// Records the reply of node `index`: one entry for each lock, or a failure.
    fn record(&mut self, index: usize, read: Result<Vec<Option<StoredLock>>, NodeFailure>) {
        match read {
            Ok(node_locks) => {
                for (replies, stored) in self.locks.iter_mut().zip(node_locks) {
                    replies.record(stored, self.quorum.has_raw_keys());
                }
            }
            Err(failure) => {
                if let Some(outcome) = self.outcomes.get_mut(index) {
                    *outcome = NodeOutcome::Failed(failure);
                }
            }
        }
    }

    /// Returns each lock's holders, or `None` while the replies leave any lock undetermined.
    fn determine_holders(&self) -> Option<Vec<Vec<Holder>>> {
        self.locks.iter().map(|lock| self.holders_of(lock)).collect()
    }

    fn holders_of(&self, lock: &LockReplies) -> Option<Vec<Holder>> {
        let holders: Vec<_> = quorum_holders(&lock.responses, self.nodes)
            .map(|holder| Holder { waiters: lock.waiters, ..with_age(holder, self.quorum) })
            .collect();
        if !holders.is_empty() {
            return Some(holders);
        }
        is_free(&lock.responses, self.nodes).then(|| Vec::from_iter(lock.leftover()))
    }

    fn no_quorum_error(&self, started: Moment) -> AcquireError {
        AcquireError::NoQuorum(self.quorum.failed_attempt(&self.outcomes, started))
    }
}

/// Returns the holders of each lock in `keys`, of which a free lock has none. Each entry of `keys` has the key
/// of a lock and that of its queue. Fails if the nodes' replies leave any holder undetermined.
///
/// A lock without a holder is reported with its *leftover*, if it has one: a lock that was detached from its
/// guard, and remains on less than a quorum. Any node may have one, so the slower nodes still get
/// [`LEFTOVER_TIMEOUT`] to reply after every holder is determined.
pub(crate) async fn holders(
    quorum: &Quorum,
    admins: &[Arc<RedisNode>],
    keys: &[[Key; 2]],
) -> Result<Vec<Vec<Holder>>, AcquireError> {
    let started = quorum.clock.now();
    let mut listing = Listing::new(quorum, admins.len(), keys.len());
    let mut reads = FuturesUnordered::new();
    for (index, node) in admins.iter().enumerate() {
        reads.push(node.read_locks(keys).map(move |read| (index, read)));
    }

    // Set when the replies first determine every holder.
    let mut leftover_deadline = None;
    loop {
        let determined = listing.determine_holders();
        let next_reply = if determined.is_some() {
            let end = *leftover_deadline.get_or_insert_with(|| due_after(LEFTOVER_TIMEOUT));
            timeout_at(end, reads.next()).await.unwrap_or(None)
        } else {
            reads.next().await
        };
        let Some((index, read)) = next_reply else {
            // All nodes have replied, or the time for leftovers is up.
            return determined.ok_or_else(|| listing.no_quorum_error(started));
        };
        listing.record(index, read);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holder_needs_keys_on_a_quorum() {
        let key = |lock_value: &str, left| Some((lock_value.to_owned(), Duration::from_secs(left)));
        let response =
            [key("1@pod-7", 9), key("1@pod-7", 7), key("2@b", 9), None, key("1@pod-7", 8)];
        let holder = quorum_holder(&response, 5).unwrap();
        assert_eq!((holder.identity(), holder.remaining()), ("pod-7", Duration::from_secs(7)));
        assert_eq!(quorum_holder(&response[..4], 5), None);
        assert_eq!(quorum_holder(&response[2..3], 1).unwrap().identity(), "b");
        assert_eq!(quorum_holder(&[key("1", 1)], 1).unwrap().identity(), "", "format 1");
        assert_eq!(quorum_holder(&[None, None], 3), None);
    }

    #[test]
    fn lock_is_free_only_if_missing_replies_cannot_complete_a_majority() {
        let key = |value: &str| Some((value.to_owned(), Duration::from_secs(1)));
        assert!(is_free(&[None, None], 3));
        assert!(!is_free(&[key("1@a"), None], 3));
        assert!(is_free(&[key("1@a"), key("2@b"), None, None], 5));
        assert!(!is_free(&[key("1@a"), None, None], 5));
        assert!(is_free(&[key("!1@a"), key("!1@a")], 3), "reservations are not votes");
    }
}
