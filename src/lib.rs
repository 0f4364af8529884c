//! Distributed locks on Redis and Valkey: a majority of independent servers grants each lock, or one server.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use quorumlock::{LockOptions, Redlock};
//!
//! // Or `Redlock::single_node(url)`.
//! let urls = ["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"];
//! # let (_, cluster) = (urls, quorumlock::sim::SimCluster::new(3));
//! # /*
//! let redlock = Redlock::connect(urls).await?;
//! # */
//! # let redlock = Redlock::builder().sim(&cluster).new_fleet().connect().await?;
//!
//! let guard = redlock.acquire("orders:42").await?; // waits until it is free, then renews it
//! guard.release().await?;
//!
//! // The same in one call. The work is dropped if the lock is lost.
//! redlock.with_lock("orders:42", LockOptions::new(), async |_guard| { /* … */ }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! | you want to | use |
//! |---|---|
//! | connect | [`Redlock::connect`], [`Redlock::single_node`], or [`RedlockBuilder`] with options |
//! | lock | [`Redlock::acquire`], [`Redlock::try_acquire`], [`Redlock::with_lock`] |
//! | know whether it is still yours | [`LockGuard::remaining`], [`LockGuard::lost`] |
//! | keep late writers out of your data | [`Redlock::acquire_fenced`], and a resource in [`fenced`] |
//! | do work once, or once in each period | [`Redlock::once`], [`Redlock::once_per`] |
//! | have one replica in charge | [`Redlock::lead`] |
//! | have several locks at once | [`Redlock::acquire_all`] |
//! | let a number of holders in, instead of one | [`Redlock::permit`] |
//! | see who has a lock | [`Redlock::holder`] |
//! | wait for a restarted server | [`Redlock::wait_until_ready`], [`Redlock::is_ready`] |
//! | see how the servers are | [`Redlock::nodes`], [`Redlock::node_events`] |
//! | test your own code without servers | `sim`, with the feature of that name |
//!
//! # What it does not do
//!
//! - It does not stop a holder that was paused beyond the lock's validity. A resource that checks the
//!   fencing token does.
//! - It does not notice a server that went back in time without a restart.
//!
//! `docs/guarantees.md` has all promises with their assumptions.
//!
//! # Features
//!
//! - `rustls`: `rediss://` and `valkeys://` URLs.
//! - `postgres`: `fenced::postgres`, which refuses stale fencing tokens in PostgreSQL transactions.
//! - `etcd`: `etcd`, the same locks on an etcd cluster. Needs `protoc` to build.
//! - `serde`: [`FencingToken`] as a plain number.
//! - `metrics`: how long locks are waited for and held, and how many are lost, for the recorder of the crate `metrics`.
//! - `cli`: the command `quorumlock`.
//! - `sim`: simulated servers in virtual time; and `kleppmann`, the objections to such locks as runs.

#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(
    test,
    allow(
        clippy::arithmetic_side_effects,
        clippy::indexing_slicing,
        reason = "a failing test may panic"
    )
)]

// Bottom-up: a module uses only modules declared above it. `tests/it/layering.rs` checks that.
mod urls;
mod credentials;
mod entropy;
#[cfg(feature = "sim")]
mod gate;
mod clock;
mod alarm;
mod awaited;
mod io_thread;
mod tasks;
mod validity;
mod backoff;
mod options;
mod majority;
mod resource;
mod owner_id;
mod released;
mod fencing_token;
mod fence;
pub mod fenced;
#[doc(hidden)]
pub mod node;
#[cfg(feature = "sim")]
pub mod sim;
mod report;
mod error;
mod metrics;
mod admission;
mod fleet_time;
mod board;
mod lane;
mod lock;
mod guard;
mod fenced_guard;
mod redlock;
mod readiness;
mod identity;
mod holder;
mod scope;
mod jobs;
mod leader;
mod several;
mod permit;
mod connect;
mod servers;
mod builder;
mod entry;
#[cfg(feature = "etcd")]
#[cfg_attr(docsrs, doc(cfg(feature = "etcd")))]
pub mod etcd;
#[cfg(feature = "sim")]
#[cfg_attr(docsrs, doc(cfg(feature = "sim")))]
pub mod kleppmann;

/// What the pages of the repository show works as it stands there.
#[cfg(all(doctest, feature = "postgres"))]
#[doc = include_str!("../README.md")]
struct Readme;

pub use fred;

pub use builder::RedlockBuilder;
pub use credentials::Credentials;
pub use error::{
    AcquireError, ConnectError, ExtendError, FailedAttempt, NodeOutcome, NodeReport, NodeReports,
    ReleaseError, WithLockError,
};
pub use fenced_guard::FencedGuard;
pub use fencing_token::FencingToken;
pub use guard::LockGuard;
pub use holder::Holder;
pub use jobs::{Once, OnceError};
pub use lane::{NodeEvents, NodeState, NodeStatus};
pub use leader::LeadError;
#[cfg(feature = "rustls")]
#[cfg_attr(docsrs, doc(cfg(feature = "rustls")))]
pub use node::redis::TlsOptions;
pub use node::{Answer, NodeFailure, NodeName, redis::ConfigError};
pub use options::{LockOptions, OptionsError};
pub use owner_id::OwnerId;
pub use redlock::{Drained, Redlock};
#[allow(deprecated, reason = "it is kept for those who use it")]
#[doc(hidden)]
pub use released::{Seat, Seats};
#[doc(hidden)]
pub use resource::Key;
#[doc(hidden)]
pub use servers::in_one_slot;
pub use several::AllGuard;
#[doc(hidden)]
pub use urls::split_urls;
pub use validity::ClockDrift;
