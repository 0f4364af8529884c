//! Fencing and the lock backend on a real PostgreSQL, which each test starts.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    reason = "a failing test may panic"
)]

mod checks;
mod races;
mod readers;
mod docs;
mod recipes;
mod withdrawals;
mod billing;
mod example;
mod backend;
#[cfg(feature = "sqlx")]
mod sqlx_checks;
#[cfg(feature = "sqlx")]
mod beginning;
#[cfg(feature = "sqlx")]
mod transfer;
#[cfg(feature = "sqlx")]
mod payment;
#[cfg(all(feature = "metrics", feature = "sqlx"))]
mod web_service;

use quorumlock::{
    FencingToken,
    fenced::postgres::tokio_postgres::{Client, IsolationLevel, Transaction},
};
use test_support as support;

/// The distinct isolation levels of PostgreSQL.
const LEVELS: [IsolationLevel; 3] =
    [IsolationLevel::ReadCommitted, IsolationLevel::RepeatableRead, IsolationLevel::Serializable];

const fn token(number: u64) -> FencingToken {
    FencingToken::new(number)
}

async fn begin(client: &mut Client, level: IsolationLevel) -> Transaction<'_> {
    client.build_transaction().isolation_level(level).start().await.unwrap()
}

/// Whether transactions of this level see what others committed since they began.
fn sees_commits(level: IsolationLevel) -> bool {
    matches!(level, IsolationLevel::ReadCommitted)
}
