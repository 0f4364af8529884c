//! Fence checks through sqlx.

use std::assert_matches;

use quorumlock::{
    FencingToken,
    fenced::{
        StaleToken, postgres,
        sql::ENFORCE,
        sqlx::{CheckError, check},
    },
};
use sqlx::{Executor, PgPool, postgres::PgPoolOptions};

use crate::{support::postgres::Postgres, token};

async fn commit(pool: &PgPool, resource: &str, number: u64) -> Result<(), CheckError> {
    let mut transaction = pool.begin().await?;
    check(&mut transaction, resource, token(number)).await?;
    Ok(transaction.commit().await?)
}

#[tokio::test]
async fn sqlx_and_tokio_postgres_share_the_fence() {
    const RESOURCE: &str = "o'brien; $1 -- é";
    let server = Postgres::start();
    let mut client = server.migrated().await;
    // With a single connection, a rejection that left it unusable would fail the next check.
    let pool = PgPoolOptions::new().max_connections(1).connect_lazy(&server.url()).unwrap();
    for number in [32, 33, 33] {
        commit(&pool, RESOURCE, number).await.unwrap();
    }
    let transaction = client.transaction().await.unwrap();
    assert!(postgres::check(&transaction, RESOURCE, token(32)).await.unwrap_err().is_stale());
    postgres::check(&transaction, RESOURCE, token(34)).await.unwrap();
    transaction.commit().await.unwrap();

    let error = commit(&pool, RESOURCE, 33).await.unwrap_err();
    let expected = StaleToken { presented: token(33), newest: token(34) };
    assert_matches!(error, CheckError::Stale(stale) if stale == expected);
    assert!(error.is_stale() && !error.is_retryable());
    commit(&pool, "other", 0).await.unwrap();
    commit(&pool, RESOURCE, FencingToken::MAX.get()).await.unwrap();
}

#[tokio::test]
async fn ignoring_a_rejection_commits_nothing() {
    const SETUP: &str = "CREATE TABLE writes (value int);
        CREATE FUNCTION suppress() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE TRIGGER suppress BEFORE INSERT ON quorumlock_fence
            FOR EACH ROW WHEN (NEW.resource = 'suppressed') EXECUTE FUNCTION suppress();";
    let server = Postgres::start();
    server.migrated().await.batch_execute(SETUP).await.unwrap();
    let pool = PgPool::connect_lazy(&server.url()).unwrap();
    commit(&pool, "a", 34).await.unwrap();
    for (resource, number, cause) in [
        ("a", 33, "is stale"),
        ("a", FencingToken::MAX.get() + 1, "too large"),
        ("suppressed", 34, "not recorded"),
        ("nul\0", 34, "could not be checked"),
    ] {
        let mut transaction = pool.begin().await.unwrap();
        transaction.execute("INSERT INTO writes VALUES (1)").await.unwrap();
        let error = check(&mut transaction, resource, token(number)).await.unwrap_err();
        assert!(error.to_string().contains(cause) && !error.is_retryable(), "{error:?}");
        transaction.execute("INSERT INTO writes VALUES (2)").await.expect_err(cause);
        transaction.commit().await.ok();
        assert!(pool.fetch_all("TABLE writes").await.unwrap().is_empty(), "{cause}");
    }
}

#[tokio::test]
async fn sqlx_serialization_failure_is_retryable() {
    let server = Postgres::start();
    server.migrated().await;
    let pool = PgPool::connect_lazy(&server.url()).unwrap();
    let mut transaction = pool.begin().await.unwrap();
    transaction.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
    commit(&pool, "a", 33).await.unwrap();
    let error = check(&mut transaction, "a", token(34)).await.unwrap_err();
    assert!(error.is_retryable() && !error.is_stale(), "{error:?}");
}

#[tokio::test]
async fn enforce_aborts_the_transaction_of_a_stale_token() {
    let server = Postgres::start();
    server.migrated().await.batch_execute("CREATE TABLE writes (token bigint)").await.unwrap();
    let pool = PgPool::connect_lazy(&server.url()).unwrap();

    let mut errors = Vec::new();
    for token in [33_i64, 33, 35, 34] {
        let mut transaction = pool.begin().await.unwrap();
        transaction
            .execute(sqlx::query("INSERT INTO writes VALUES ($1)").bind(token))
            .await
            .unwrap();
        errors.extend(transaction.execute(sqlx::query(ENFORCE).bind("a").bind(token)).await.err());
        transaction.commit().await.ok();
    }

    assert_eq!(server.sql("SELECT array_agg(token ORDER BY token) FROM writes"), "{33,33,35}");
    let error = errors[0].as_database_error().unwrap();
    assert_eq!(error.code().unwrap(), "22P02");
    assert!(
        error.message().contains("stale fencing token 34: the resource has seen 35"),
        "{error}"
    );
}
