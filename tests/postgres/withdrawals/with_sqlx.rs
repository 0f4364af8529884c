//! The withdrawal in the documentation of `fenced::sqlx::begin`.

use sqlx::postgres::PgPoolOptions;

use super::UNTIL_THE_READ;
use crate::{
    support::{
        interleave::{Protocol, Turnstile},
        manual::assert_documented,
        postgres::{Postgres, url_of},
    },
    token,
};

include!("sqlx_rustdoc.rs");

async fn withdraw_unchecked(
    pool: &sqlx::PgPool,
    amount: u32,
    _: FencingToken,
) -> Result<bool, CheckError> {
    let mut tx = pool.begin().await?;
    // Stands in for the timeout and the check.
    for _ in 0..2 {
        sqlx::query("SELECT 1").execute(&mut *tx).await?;
    }
    let balance: i64 =
        sqlx::query_scalar("SELECT balance FROM accounts").fetch_one(&mut *tx).await?;
    sqlx::query("UPDATE accounts SET balance = $1")
        .bind(balance - i64::from(amount))
        .execute(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(true)
}

/// Pauses a withdrawal of 10 after its read, until a later holder has withdrawn 30. Returns whether
/// the first was accepted, and the balance.
async fn overtake(
    first: impl AsyncFn(&sqlx::PgPool, u32, FencingToken) -> Result<bool, CheckError>,
) -> (bool, String) {
    let server = Postgres::start();
    server.migrated().await;
    server.sql("CREATE TABLE accounts AS SELECT 7 AS id, 100::bigint AS balance");
    let turnstile = Turnstile::start(Protocol::Postgres, server.port()).await;
    let url = format!("{}?sslmode=disable", url_of(turnstile.port()));
    let paused = PgPoolOptions::new().max_connections(1).connect(&url).await.unwrap();
    let direct = sqlx::PgPool::connect(&server.url()).await.unwrap();

    let later = async || assert!(withdraw(&direct, 30, token(2)).await.unwrap());
    let result =
        turnstile.interrupt_after(UNTIL_THE_READ, first(&paused, 10, token(1)), later).await;
    (result.is_ok(), server.sql("SELECT balance FROM accounts"))
}

#[tokio::test]
#[ignore = "slow"]
async fn paused_holder_loses_an_update_unless_it_checks_its_token() {
    let source = include_str!("../../../src/fenced/sqlx/postgres.rs");
    assert_documented(source, include_str!("sqlx_rustdoc.rs"));
    assert_eq!(overtake(withdraw).await, (false, "70".to_owned()));
    assert_eq!(overtake(withdraw_unchecked).await, (true, "90".to_owned()));
}
