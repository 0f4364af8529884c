//! Who has a lock.

use std::{collections::BTreeMap, time::Duration};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::time::timeout;

use super::locker::Redlock;
use crate::{
    backend::redis::driver::NodeDriver,
    types::{
        error::AcquireError,
        majority::quorum,
        node::{Answer, NodeFailure},
        report::NodeOutcome,
    },
};

/// Who has a lock, as a quorum of the nodes said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    identity: String,
    remaining: Duration,
}

impl Holder {
    /// What the holder is called: its [`identity`](crate::RedlockBuilder::identity). Empty for clients of the first
    /// release, which say none.
    #[must_use]
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// For how long the nodes keep the lock, unless the holder renews it or gives it back.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.remaining
    }
}

/// What one node says: whose the key is, and for how long; `None` if there is none.
type Response = Option<(String, Duration)>;

/// The remaining TTLs of each owner's keys. A reservation is not a key of its owner.
fn keys_by_owner(response: &[Response]) -> BTreeMap<&str, Vec<Duration>> {
    let mut by_value: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
    for (value, left) in response.iter().flatten().filter(|(value, _)| !value.starts_with('!')) {
        by_value.entry(value).or_default().push(*left);
    }
    by_value
}

/// Whether no owner can have a quorum, whatever the nodes that have not replied hold.
fn is_free(response: &[Response], nodes: usize) -> bool {
    let max_keys: usize = keys_by_owner(response).values().map(Vec::len).fold(0, usize::max);
    max_keys.saturating_add(nodes.saturating_sub(response.len())) < quorum(nodes)
}

/// Whose the lock is for a quorum of so many nodes.
fn decide(response: &[Response], nodes: usize) -> Option<Holder> {
    let (value, mut left) =
        keys_by_owner(response).into_iter().find(|(_, left)| left.len() >= quorum(nodes))?;
    // For so long a quorum has it.
    left.sort_unstable_by(|a, b| b.cmp(a));
    let remaining = left.get(quorum(nodes).saturating_sub(1)).copied()?;
    let identity = value.split_once('@').map_or("", |(_, identity)| identity);
    Some(Holder { identity: identity.to_owned(), remaining })
}

impl Redlock {
    /// Who has the lock now; `None` if nobody has it on a quorum of the nodes, as also in the moment in which it changes
    /// hands. By the time that it is known it may be another's.
    ///
    /// # Errors
    ///
    /// [`AcquireError::Options`] for an invalid name. [`AcquireError::NoQuorum`] if the nodes that did not reply could
    /// complete a majority for some owner.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorumlock::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// if let Some(holder) = redlock.holder("nightly-report").await? {
    ///     println!("{} has it for {:?}", holder.identity(), holder.remaining());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn holder(&self, name: &str) -> Result<Option<Holder>, AcquireError> {
        let (quorum, resource, params) = self.look_at(name)?;
        let send = |(index, driver): (usize, &NodeDriver)| {
            driver.holder(resource.lock_key().clone()).map(move |response| (index, response))
        };
        let mut answers: FuturesUnordered<_> =
            quorum.drivers.iter().enumerate().map(send).collect();
        let unresponsive = NodeOutcome::Failed(NodeFailure::Timeout { after: params.node_timeout });
        let (started, nodes) = (quorum.clock.now(), quorum.drivers.len());
        let (mut responses, mut outcomes) = (Vec::new(), vec![unresponsive; nodes]);
        let decided = async {
            while let Some((index, answer)) = answers.next().await {
                let (Ok(response), Some(outcome)) = (answer, outcomes.get_mut(index)) else {
                    continue;
                };
                let taken = |(_, left): &(_, Duration)| Answer::Taken { remaining: Some(*left) };
                *outcome = NodeOutcome::Answered(response.as_ref().map_or(Answer::Missing, taken));
                responses.push(response);
                if let Some(holder) = decide(&responses, nodes) {
                    return Some(holder);
                }
            }
            None
        };
        let holder = timeout(params.node_timeout, decided).await.unwrap_or(None);
        if holder.is_some() || is_free(&responses, nodes) {
            return Ok(holder);
        }
        Err(AcquireError::NoQuorum(quorum.attempt(&outcomes, started)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_says_whose_it_is() {
        let key = |lock_value: &str, left| Some((lock_value.to_owned(), Duration::from_secs(left)));
        let response =
            [key("1@pod-7", 9), key("1@pod-7", 7), key("2@b", 9), None, key("1@pod-7", 8)];
        let holder = decide(&response, 5).unwrap();
        assert_eq!((holder.identity(), holder.remaining()), ("pod-7", Duration::from_secs(7)));
        assert_eq!(decide(&response[..4], 5), None);
        assert_eq!(decide(&response[2..3], 1).unwrap().identity(), "b");
        assert_eq!(decide(&[key("1", 1)], 1).unwrap().identity(), "", "of the first release");
        assert_eq!(decide(&[None, None], 3), None);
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
