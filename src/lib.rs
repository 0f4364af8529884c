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
mod runtime;
mod types;
pub mod fenced;
mod backend;
#[cfg(feature = "sim")]
pub mod sim;
mod client;
mod compat;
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

#[doc(hidden)]
pub use crate::backend::redis::transport::endpoint::in_one_slot;
pub use crate::backend::status::{NodeEvents, NodeState, NodeStatus};
pub use crate::client::builder::RedlockBuilder;
pub use crate::client::election::LeadError;
pub use crate::client::fenced_guard::FencedGuard;
pub use crate::client::guard::LockGuard;
pub use crate::client::holder::Holder;
pub use crate::client::locker::{Drained, Redlock};
pub use crate::client::multi::AllGuard;
pub use crate::client::once::{Once, OnceError};
#[doc(hidden)]
pub use crate::compat::node;
#[allow(deprecated, reason = "it is kept for those who use it")]
#[doc(hidden)]
pub use crate::compat::{Seat, Seats};
pub use crate::types::credentials::Credentials;
pub use crate::types::fencing_token::FencingToken;
pub use crate::types::options::{LockOptions, OptionsError};
pub use crate::types::owner_id::OwnerId;
#[doc(hidden)]
pub use crate::types::resource::Key;
#[cfg(feature = "rustls")]
#[cfg_attr(docsrs, doc(cfg(feature = "rustls")))]
pub use crate::types::tls::TlsOptions;
#[doc(hidden)]
pub use crate::types::urls::split_urls;
pub use crate::types::validity::ClockDrift;
pub use crate::types::{
    config_error::ConfigError,
    node::{Answer, NodeFailure, NodeName},
};
pub use crate::types::{
    error::{AcquireError, ConnectError, ExtendError, FailedAttempt, ReleaseError, WithLockError},
    report::{NodeOutcome, NodeReport, NodeReports},
};
