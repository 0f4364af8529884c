//! Hosted Redis: provider imitations, credentials, TLS and socket types, all on loopback.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "a failing test may panic"
)]

#[path = "../support/mod.rs"]
mod support;

mod common;
mod provider;
mod secrets;

#[cfg(feature = "cli")]
mod cli;
mod credentials;
mod failover;
mod passwords;
mod proxies;
mod serverless;
mod sockets;
#[cfg(feature = "rustls")]
mod tls;
