//! A driver's connection or connection attempt.
//!
//! | State | Lock requests | Next state |
//! |---|---|---|
//! | Connecting | Deferred | Open, or down if the attempt fails |
//! | Connecting, but [down](Outage::is_down) | Failed | Open once an attempt succeeds |
//! | Open | Sent | Unresponsive if a reply is overdue; connecting if the connection is lost |
//! | Open, but unresponsive | Failed, except for renewals | Open if a probe returns; otherwise connecting |

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::{
    backend::redis::{
        link::{RedisLink, RedisNode},
        protocol::{LinkEvent, LinkId},
    },
    types::NodeFailure,
};

#[allow(clippy::large_enum_variant, reason = "each driver has one, which is usually open")]
pub(super) enum Connection {
    Connecting {
        attempt: BoxFuture<'static, Result<RedisLink, NodeFailure>>,
        outage: Outage,
    },
    Open {
        link: RedisLink,
        /// When to send the next probe. Set only while the node is unresponsive.
        probe_again: Option<Instant>,
    },
}

/// Why there is no connection.
pub(super) struct Outage {
    pub(super) cause: NodeFailure,
    /// Whether the last attempt to connect has failed.
    pub(super) is_down: bool,
}

pub(super) enum Change {
    Connected(Result<RedisLink, NodeFailure>),
    LinkEvent(LinkEvent),
}

impl Connection {
    /// Tries to connect, after a delay.
    pub(super) fn attempt(
        node: &Arc<RedisNode>,
        stale: Vec<LinkId>,
        delay: Duration,
        outage: Outage,
    ) -> Self {
        let node = Arc::clone(node);
        let attempt = Box::pin(async move {
            sleep(delay).await;
            node.connect(&stale).await
        });
        Self::Connecting { attempt, outage }
    }

    /// Waits for the attempt to finish, or for an event on the open connection. Cancel safe.
    pub(super) async fn changed(&mut self) -> Change {
        match self {
            Self::Connecting { attempt, .. } => Change::Connected(attempt.await),
            Self::Open { link, .. } => Change::LinkEvent(link.next_event().await),
        }
    }

    /// Returns why requests cannot be sent, or `None` if they can.
    pub(super) fn unavailable(&self) -> Option<NodeFailure> {
        match self {
            Self::Connecting { outage, .. } => Some(outage.cause.clone()),
            Self::Open { probe_again: Some(_), .. } => Some(NodeFailure::Unresponsive),
            Self::Open { probe_again: None, .. } => None,
        }
    }

    /// Returns the open connection, unless the node is unresponsive.
    pub(super) fn responsive_link(&self) -> Option<&RedisLink> {
        match self {
            Self::Open { link, probe_again: None } => Some(link),
            Self::Open { .. } | Self::Connecting { .. } => None,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self, Self::Open { .. })
    }

    pub(super) fn probe_again_at(&self) -> Option<Instant> {
        match self {
            Self::Connecting { .. } => None,
            Self::Open { probe_again, .. } => *probe_again,
        }
    }
}
