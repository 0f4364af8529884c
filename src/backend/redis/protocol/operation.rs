//! What is asked of one node, and what it says.

use std::time::Duration;

use crate::types::{fencing_token::FencingToken, owner_id::OwnerId, resource::Key};

/// One thing to do on one node, in one step: a script, except for `Remember` and `Ping`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// Set the key if there is none. If the owner waits, the node otherwise keeps the request, and hands the lock over
    /// when it is this owner's turn. A waiter that asks again offers the lock that it has here to the first in the queue.
    Acquire {
        /// The lock's key.
        key: Key,
        /// Whose it becomes.
        owner: OwnerId,
        /// How long the key lives, in whole milliseconds.
        ttl_ms: u64,
        /// For how many milliseconds the resource's counter stays; 0 for a lock without a token.
        idle_ms: u64,
        /// Which question of this owner to this node it is, from 1 on; 0 if the owner does not wait.
        number: u32,
    },
    /// Raise the counter to the token if the key is still the owner's and the counter is not above it.
    Raise {
        /// The lock's key.
        key: Key,
        /// Whose it has to be.
        owner: OwnerId,
        /// As for `Acquire`.
        idle_ms: u64,
        /// What another node granted.
        token: FencingToken,
    },
    /// Restore the key of a held lock, with its token. If another owner has the key, queue a reservation for it.
    Refill {
        /// The lock's key.
        key: Key,
        /// Whose it becomes.
        owner: OwnerId,
        /// How long the key lives, in whole milliseconds.
        ttl_ms: u64,
        /// As for `Acquire`.
        idle_ms: u64,
        /// The token of the lock; 0 if it is unfenced.
        token: FencingToken,
    },
    /// Let the key live for at least this long if it is still the owner's. Never shortens.
    Extend {
        /// The lock's key.
        key: Key,
        /// Whose it has to be.
        owner: OwnerId,
        /// How long the key is to live, in whole milliseconds.
        ttl_ms: u64,
    },
    /// Hand the lock over to the next who waits, if it is still the owner's, and otherwise forget his request.
    Release {
        /// The lock's key.
        key: Key,
        /// Whose it has to be.
        owner: OwnerId,
    },
    /// Set a key that is no lock, whatever is there.
    Remember {
        /// The key.
        key: Key,
        /// What it is to hold.
        text: String,
        /// For how long, in whole milliseconds.
        ttl_ms: u64,
    },
    /// Nothing. Its answer proves that everything written before it on the same link was executed,
    /// and that answers are still in step with questions.
    Ping {
        /// Comes back in the answer.
        nonce: u64,
    },
}

impl Operation {
    /// Whose key it is about.
    #[must_use]
    pub const fn owner(&self) -> Option<OwnerId> {
        match self {
            Self::Acquire { owner, .. }
            | Self::Raise { owner, .. }
            | Self::Refill { owner, .. }
            | Self::Extend { owner, .. }
            | Self::Release { owner, .. } => Some(*owner),
            Self::Remember { .. } | Self::Ping { .. } => None,
        }
    }

    /// For how long the lock's key is to live, where it says so.
    #[must_use]
    pub const fn ttl_ms(&self) -> Option<u64> {
        match self {
            Self::Acquire { ttl_ms, .. }
            | Self::Refill { ttl_ms, .. }
            | Self::Extend { ttl_ms, .. } => Some(*ttl_ms),
            Self::Raise { .. }
            | Self::Release { .. }
            | Self::Remember { .. }
            | Self::Ping { .. } => None,
        }
    }

    /// Whether a grant of it comes with a number.
    pub(crate) const fn is_fenced(&self) -> bool {
        matches!(self, Self::Acquire { idle_ms: 1.., .. })
    }

    /// Whether it is a vote of a node, which only an admitted one may give.
    #[must_use]
    pub const fn is_grant(&self) -> bool {
        match self {
            Self::Acquire { .. } | Self::Raise { .. } | Self::Refill { .. } => true,
            Self::Extend { .. }
            | Self::Release { .. }
            | Self::Remember { .. }
            | Self::Ping { .. } => false,
        }
    }
}

/// A lock that a node has handed over to one who waited for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandedOver {
    /// Whose it is now.
    pub owner: OwnerId,
    /// Which of its questions is answered by this.
    pub number: u32,
    /// For how long it had waited since that question, by the node's clock.
    pub waited: Duration,
    /// The number that the node has counted for it.
    pub token: Option<FencingToken>,
}
