//! Distributed locks on Redis and Valkey: a majority of independent servers grants each lock, or one server.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use quorumlock::{LockOptions, Locker};
//!
//! // Or `Locker::single_node(url)`.
//! let urls = ["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"];
//! # let (_, cluster) = (urls, quorumlock::sim::SimCluster::new(3));
//! # /*
//! let locker = Locker::connect(urls).await?;
//! # */
//! # let locker = Locker::builder().sim(&cluster).new_fleet().connect().await?;
//!
//! let guard = locker.acquire("orders:42").await?; // waits until it is free, then renews it
//! guard.release().await?;
//!
//! // The same in one call. The work is dropped if the lock is lost.
//! locker.with_lock("orders:42", LockOptions::new(), async |_guard| { /* … */ }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! | you want to | use |
//! |---|---|
//! | connect | [`Locker::connect`], [`Locker::single_node`], or [`LockerBuilder`] with options |
//! | lock | [`Locker::acquire`], [`Locker::try_acquire`], [`Locker::with_lock`] |
//! | know whether it is still yours | [`LockGuard::remaining`], [`LockGuard::lost`] |
//! | keep late writers out of your data | [`Locker::acquire_fenced`], and a resource in [`fenced`] |
//! | do work once, or once in each period | [`Locker::once`], [`Locker::once_per`] |
//! | have one replica in charge | [`Locker::lead`] |
//! | have several locks at once | [`Locker::acquire_all`] |
//! | let a number of holders in, instead of one | [`Locker::permit`] |
//! | see who has a lock | [`Locker::holder`] |
//! | wait for a restarted server | [`Locker::wait_until_ready`], [`Locker::is_ready`] |
//! | see how the servers are | [`Locker::nodes`], [`Locker::node_events`] |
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
mod runtime;
mod types;
pub mod fenced;
mod backend;
#[cfg(feature = "sim")]
pub mod sim;
mod client;
mod compat;
#[cfg(feature = "sim")]
#[cfg_attr(docsrs, doc(cfg(feature = "sim")))]
pub mod kleppmann;

/// What the pages of the repository show works as it stands there.
#[cfg(all(doctest, feature = "postgres"))]
#[doc = include_str!("../README.md")]
struct Readme;

pub use fred;

#[cfg(feature = "etcd")]
#[cfg_attr(docsrs, doc(cfg(feature = "etcd")))]
pub use crate::client::etcd;
#[cfg(feature = "rustls")]
#[cfg_attr(docsrs, doc(cfg(feature = "rustls")))]
pub use crate::types::tls::TlsOptions;
#[allow(deprecated, reason = "released programs may use them")]
#[doc(hidden)]
pub use crate::{
    backend::redis::transport::endpoint::in_one_slot,
    compat::{Seat, Seats, node},
    types::resource::Key,
};
pub use crate::{
    backend::status::{NodeEvents, NodeState, NodeStatus},
    client::{
        builder::LockerBuilder,
        election::LeadError,
        fenced_guard::FencedGuard,
        guard::LockGuard,
        locker::Locker,
        multi::AllGuard,
        once::{Once, OnceError},
    },
    types::{
        config_error::ConfigError,
        credentials::Credentials,
        diagnosis::Diagnosis,
        error::{
            AcquireError, ConnectError, ExtendError, FailedAttempt, ReleaseError, WithLockError,
        },
        fencing_token::FencingToken,
        holder::Holder,
        node::{Answer, NodeFailure, NodeName},
        options::{LockOptions, OptionsError},
        owner_id::OwnerId,
        report::{Drained, NodeOutcome, NodeReport, NodeReports},
        validity::ClockDrift,
    },
};

/// Another name for [`Locker`].
pub type Redlock = Locker;
/// Another name for [`LockerBuilder`].
pub type RedlockBuilder = LockerBuilder;
