//! What went wrong, with one outcome per node. One enum per operation.

use std::{fmt, time::Duration};

use super::{
    config_error::ConfigError,
    node::{NodeFailure, NodeName},
    options::OptionsError,
    report::{NodeOutcome, NodeReports, extended, released},
};

/// The last attempt of an acquisition that failed, and how long the acquisition had taken.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// How many nodes have to grant.
    pub quorum: usize,
    /// What each node said in the last attempt.
    pub nodes: NodeReports,
    /// How many attempts there were.
    pub attempts: u32,
    /// How long the acquisition took, from the call to the end of the last attempt.
    pub waited: Duration,
}

impl FailedAttempt {
    /// What the caller can do about the missing quorum, as a suffix for the error message.
    fn advice(&self) -> &'static str {
        let any = |is_match: fn(&NodeFailure) -> bool| {
            self.nodes
                .iter()
                .any(|node| matches!(&node.outcome, NodeOutcome::Failed(why) if is_match(why)))
        };
        let is_slow = |why: &NodeFailure| {
            matches!(why, NodeFailure::Timeout { .. } | NodeFailure::Unresponsive)
                || why.is_caused_by(NodeFailure::CATCHING_UP)
        };
        if any(|why| matches!(why, NodeFailure::NotAdmitted { .. })) {
            "; a quarantine only elapses while a client is connected, for example in wait_until_ready()"
        } else if any(is_slow) {
            "; if a Redis node is slow rather than down, raise node_timeout"
        } else {
            ""
        }
    }
}

impl fmt::Display for FailedAttempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {} nodes granted, {} needed (attempts: {}, waited: {:.1?}) [{}]",
            self.nodes.done(),
            self.nodes.as_slice().len(),
            self.quorum,
            self.attempts,
            self.waited,
            self.nodes
        )
    }
}

/// Why a lock was not acquired. The caller holds nothing, and what was set on any node is being released.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = quorumlock::sim::SimCluster::new(3);
/// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
/// let held = locker.acquire("nightly-report").await?;
/// match locker.try_acquire("nightly-report").await {
///     Ok(guard) => guard.release().await?,
///     Err(error) if error.is_contended() => println!("another replica does it"),
///     Err(error) => return Err(error.into()), // its text says what each node answered
/// }
/// # held.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AcquireError {
    /// Another owner holds it, several contenders split the nodes between them, or many tasks of this process wait for
    /// it. Retrying is sensible.
    #[error("held by another owner: {0}")]
    Contended(FailedAttempt),
    /// Too few nodes could vote, because they are down, slow or quarantined.
    #[error("too few nodes answered: {0}{advice}", advice = .0.advice())]
    NoQuorum(FailedAttempt),
    /// A quorum granted, but so late that nothing of the ttl was left.
    #[error(
        "validity used up: {elapsed:?} elapsed of ttl {ttl:?} with {drift:?} of drift: {attempt}"
    )]
    ValidityUsedUp {
        /// The ttl asked for.
        ttl: Duration,
        /// The time from before the first request to the decision.
        elapsed: Duration,
        /// What was allowed for clock drift.
        drift: Duration,
        /// What each node said.
        attempt: FailedAttempt,
    },
    /// The call cannot work as made. Nothing was sent; retrying is pointless.
    #[error("invalid options: {0}")]
    Options(#[from] OptionsError),
    /// The [`Locker`](crate::Locker) was shut down. Should that have happened in the middle of the
    /// round, what it set goes with its ttl.
    #[error("the Locker was shut down")]
    ShutDown,
    /// The tokio runtime in which the [`Locker`](crate::Locker) was connected has ended, and its connections with it.
    /// Connect in a runtime that lives for as long as locks are used.
    #[error("the client's tokio runtime has ended; connect on a runtime that outlives the client")]
    RuntimeEnded,
}

impl AcquireError {
    /// Whether somebody else has the lock, or wants it, too.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        matches!(self, Self::Contended(_))
    }

    /// Whether too few nodes answered.
    #[must_use]
    pub fn is_no_quorum(&self) -> bool {
        matches!(self, Self::NoQuorum(_))
    }

    /// Whether another call with the same arguments could succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Contended(_) | Self::NoQuorum(_) | Self::ValidityUsedUp { .. } => true,
            Self::Options(_) | Self::ShutDown | Self::RuntimeEnded => false,
        }
    }

    /// What each node said, where nodes were asked.
    #[must_use]
    pub fn nodes(&self) -> Option<&NodeReports> {
        self.attempt().map(|attempt| &attempt.nodes)
    }

    /// The last attempt, where there was one.
    #[must_use]
    pub fn attempt(&self) -> Option<&FailedAttempt> {
        match self {
            Self::Contended(attempt)
            | Self::NoQuorum(attempt)
            | Self::ValidityUsedUp { attempt, .. } => Some(attempt),
            Self::Options(_) | Self::ShutDown | Self::RuntimeEnded => None,
        }
    }

    pub(crate) fn attempt_mut(&mut self) -> Option<&mut FailedAttempt> {
        match self {
            Self::Contended(attempt)
            | Self::NoQuorum(attempt)
            | Self::ValidityUsedUp { attempt, .. } => Some(attempt),
            Self::Options(_) | Self::ShutDown | Self::RuntimeEnded => None,
        }
    }
}

/// Why a lock was not extended. The guard keeps the validity that it had.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = quorumlock::sim::SimCluster::new(3);
/// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
/// # let mut guard = locker.acquire("orders:42").await?;
/// use std::time::Duration;
///
/// match guard.extend(Duration::from_secs(20)).await {
///     Err(error) if error.is_lost() => return Err(error.into()), // stop the work
///     Err(error) => println!("{error}"),                         // still held; try again
///     Ok(()) => {}
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ExtendError {
    /// The lock is gone: its validity had ended, or a majority of the nodes no longer has our key.
    /// Somebody else may hold it. It cannot come back.
    #[error("the lock is lost{}", DisplayNodes(.nodes))]
    Lost {
        /// What each node said; `None` when the validity had ended and no node was asked.
        nodes: Option<NodeReports>,
    },
    /// Too few nodes answered. The lock is held until its validity ends; trying again may help.
    #[error("too few nodes answered, the lock is held for {remaining:?} more: {}", extended(.nodes))]
    Inconclusive {
        /// What is left of the validity.
        remaining: Duration,
        /// What each node said.
        nodes: NodeReports,
    },
    /// The ttl cannot work. Nothing was sent.
    #[error("invalid options: {0}")]
    Options(#[from] OptionsError),
}

impl ExtendError {
    /// Whether the lock is gone for good.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Lost { .. })
    }

    /// What each node said, where nodes were asked.
    #[must_use]
    pub fn nodes(&self) -> Option<&NodeReports> {
        match self {
            Self::Lost { nodes } => nodes.as_ref(),
            Self::Inconclusive { nodes, .. } => Some(nodes),
            Self::Options(_) => None,
        }
    }
}

struct DisplayNodes<'a>(&'a Option<NodeReports>);

impl fmt::Display for DisplayNodes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.as_ref().map_or(Ok(()), |nodes| write!(f, ": {}", extended(nodes)))
    }
}

/// What a release could not confirm. The caller has nothing left to do: every node is told until it has answered.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = quorumlock::sim::SimCluster::new(3);
/// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
/// let guard = locker.acquire("orders:42").await?;
/// if let Err(error) = guard.release().await {
///     if error.is_lost() {
///         println!("another may have worked at the same time: {error}");
///     }
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReleaseError {
    /// A majority of the nodes no longer had our key: it had expired, was deleted, or is somebody
    /// else's ([`Answer::Missing`](crate::Answer::Missing) and [`Answer::Taken`](crate::Answer::Taken) tell which). Someone may have run beside us.
    #[error("the lock was lost before its release: {}", released(.nodes))]
    Lost {
        /// What each node said.
        nodes: NodeReports,
    },
    /// Too few nodes answered to say. The nodes that did not are told again when they come back;
    /// until then the key may keep others out, at most for its ttl from when it was set.
    #[error("release not confirmed: {}", released(.nodes))]
    Unconfirmed {
        /// What each node said.
        nodes: NodeReports,
    },
}

impl ReleaseError {
    /// Whether the lock was gone before its release.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        matches!(self, Self::Lost { .. })
    }

    /// What each node said.
    #[must_use]
    pub fn nodes(&self) -> &NodeReports {
        match self {
            Self::Lost { nodes } | Self::Unconfirmed { nodes } => nodes,
        }
    }
}

/// Why work under a lock was not done, or may have run beside another's.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let cluster = quorumlock::sim::SimCluster::new(3);
/// # let locker = quorumlock::Locker::builder().sim(&cluster).new_fleet().connect().await?;
/// use quorumlock::{LockOptions, WithLockError};
///
/// let done = locker.with_lock("report", LockOptions::new(), async |_guard| "written").await;
/// match done {
///     Ok(text) => assert_eq!(text, "written"),
///     Err(WithLockError::Acquire(error)) => println!("not begun: {error}"),
///     Err(WithLockError::Lost) => println!("stopped in the middle"),
///     Err(error) => println!("{error}"), // done, but see `WithLockError::Release`
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WithLockError<T> {
    /// The lock was not acquired: the body never ran.
    #[error("the lock was not acquired: {0}")]
    Acquire(#[source] AcquireError),
    /// The lock was lost while the body ran, and the body was dropped.
    #[error("the lock was lost, and the work under it was stopped")]
    Lost,
    /// The body ran to its end, but the release says that the lock had been lost, or cannot say.
    #[error("the work under the lock was done, but the lock cannot be vouched for: {error}")]
    Release {
        /// What the body returned.
        value: T,
        /// What the release said.
        #[source]
        error: ReleaseError,
    },
}

impl<T> WithLockError<T> {
    /// Whether the lock was lost, while the body ran or before the release.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        match self {
            Self::Acquire(_) => false,
            Self::Lost => true,
            Self::Release { error, .. } => error.is_lost(),
        }
    }
}

/// Why no [`Locker`](crate::Locker) was made. No connection and no task is left behind.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// use quorumlock::{ConnectError, Locker};
///
/// let error = Locker::connect(["redis://10.0.0.1"]).await.unwrap_err();
/// assert_eq!(error, ConnectError::OneNode); // `Locker::single_node` is for that
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// There are no nodes.
    #[error("no nodes given")]
    NoNodes,
    /// One node is no quorum over independent nodes; say so if it is what you want.
    #[error(
        "one node tolerates no failure: use Locker::single_node for that, or give three or five"
    )]
    OneNode,
    /// The same server is listed twice: it has one vote, or with two databases it would have two.
    #[error("{node} is listed twice")]
    Duplicate {
        /// The server.
        node: NodeName,
    },
    /// The name of a node has a comma or a control character in it.
    #[error("the name of a node must have no comma and no control character: {node}")]
    Name {
        /// The name.
        node: NodeName,
    },
    /// A node's URL or configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The options cannot work.
    #[error("invalid options: {0}")]
    Options(#[from] OptionsError),
    /// A server answered, and cannot serve as a node: wrong password, not a Redis or Valkey server.
    #[error("{node} cannot be a node: {reason}")]
    Unfit {
        /// The server.
        node: NodeName,
        /// Why not.
        reason: String,
    },
    /// Too few nodes could be reached in time.
    #[error("only {connected} of {quorum} required nodes connected within {waited:.1?}: {nodes}")]
    NoQuorum {
        /// How many were connected.
        connected: usize,
        /// How many are needed.
        quorum: usize,
        /// How long it was waited for.
        waited: Duration,
        /// What is known of each node that was not connected.
        nodes: NodeReports,
    },
    /// There is no tokio runtime to run on.
    #[error("must be called inside a tokio runtime")]
    NoRuntime,
    /// The operating system refused to create the client's I/O thread or its runtime.
    #[error("cannot start the I/O thread: {cause}; check the limits on threads and open files")]
    IoThread {
        /// The operating system's error message.
        cause: String,
    },
}
