//! `begin` and the messages of a check, with both drivers.

use futures::FutureExt;
use quorumlock::fenced::{postgres, sqlx::begin};
use sqlx::{Executor, PgPool, postgres::PgPoolOptions};
use tokio::runtime::{Builder, Handle};

use crate::{
    support::{
        Proxy,
        futures::{eventually_async, give_up_after},
        logs::Logs,
        postgres::{Postgres, url_of},
        timing::{LIMIT, MS},
    },
    token,
};

const SHOW_LIMIT: &str = "SHOW idle_in_transaction_session_timeout";

async fn pool_of_one(url: &str) -> PgPool {
    PgPoolOptions::new().max_connections(1).test_before_acquire(false).connect(url).await.unwrap()
}

#[tokio::test]
async fn begin_limits_the_idle_time_of_its_transaction_only() {
    let server = Postgres::start();
    let mut client = server.migrated().await;
    let pool = pool_of_one(&server.url()).await;

    for (session, expected) in [("0", "30s"), ("1h", "30s"), ("10s", "10s"), ("29s", "29s")] {
        let set = "SELECT set_config('idle_in_transaction_session_timeout', $1, false)";
        client.execute(set, &[&session]).await.unwrap();
        let transaction = postgres::begin(&mut client, "a", token(1)).await.unwrap();
        assert_eq!(
            transaction.query_one(SHOW_LIMIT, &[]).await.unwrap().get::<_, &str>(0),
            expected
        );
        transaction.commit().await.unwrap();
        assert_eq!(client.query_one(SHOW_LIMIT, &[]).await.unwrap().get::<_, &str>(0), session);

        pool.execute(sqlx::query(set).bind(session)).await.unwrap();
        let mut transaction = begin(&pool, "a", token(1)).await.unwrap();
        let limit: String =
            sqlx::query_scalar(SHOW_LIMIT).fetch_one(&mut *transaction).await.unwrap();
        assert_eq!(limit, expected);
        transaction.commit().await.unwrap();
    }
}

#[tokio::test]
async fn begin_rejects_a_stale_token_and_frees_the_fence() {
    let server = Postgres::start();
    let mut client = server.migrated().await;
    let pool = pool_of_one(&server.url()).await;
    server.sql("INSERT INTO quorumlock_fence VALUES ('a', 2)");

    for _ in 0..2 {
        assert!(begin(&pool, "a", token(1)).await.unwrap_err().is_stale());
        assert!(
            postgres::begin(&mut client, "a", token(1)).await.is_err_and(|error| error.is_stale())
        );
    }
}

#[tokio::test]
async fn cancelled_begin_leaves_no_transaction_open() {
    let server = Postgres::start();
    server.migrated().await.batch_execute("CREATE TABLE writes ()").await.unwrap();
    // The delay makes each round trip take a poll of its own.
    let proxy = Proxy::start(server.port());
    proxy.delay(MS(2));

    for polls in 1.. {
        let pool = pool_of_one(&url_of(proxy.port())).await;
        let has_begun =
            give_up_after(polls, begin(&pool, "a", token(1))).await.map(Result::unwrap).is_some();
        pool.execute("INSERT INTO writes DEFAULT VALUES").await.unwrap();
        assert_eq!(server.sql("SELECT count(*) FROM writes"), polls.to_string());
        if has_begun {
            break;
        }
    }
}

#[tokio::test]
async fn callers_that_are_cancelled_before_they_have_a_connection_leave_no_task() {
    let server = Postgres::start();
    let pool = pool_of_one(&server.url()).await;
    let _busy = pool.acquire().await.unwrap();

    let before = Handle::current().metrics().num_alive_tasks();
    for _ in 0..100 {
        assert!(begin(&pool, "a", token(1)).now_or_never().is_none());
    }
    assert_eq!(Handle::current().metrics().num_alive_tasks(), before);
}

#[tokio::test]
async fn missing_table_names_the_migration() {
    let server = Postgres::start();
    let pool = pool_of_one(&server.url()).await;
    let errors = [
        begin(&pool, "a", token(1)).await.unwrap_err().to_string(),
        postgres::begin(&mut server.connect().await, "a", token(1))
            .await
            .err()
            .unwrap()
            .to_string(),
    ];
    assert!(errors.iter().all(|error| error.contains("MIGRATION")), "{errors:?}");
}

#[test]
fn check_needs_no_tokio_timers() {
    let server = Postgres::start();
    Builder::new_current_thread().enable_io().build().unwrap().block_on(async {
        let mut client = server.migrated().await;
        postgres::begin(&mut client, "a", token(7)).await.unwrap().commit().await.unwrap();
    });
    assert_eq!(server.sql("SELECT fence FROM quorumlock_fence"), "7");
}

#[tokio::test]
#[ignore = "slow"]
async fn blocked_check_warns_once_and_keeps_waiting() {
    let logs = Logs::default();
    let _capture = logs.capture_warnings();
    let server = Postgres::start();
    let mut paused = server.migrated().await;
    let paused = paused.transaction().await.unwrap();
    postgres::check(&paused, "a", token(1)).await.unwrap();
    let mut client = server.connect().await;
    let pool = pool_of_one(&server.url()).await;

    tokio::join!(
        async { begin(&pool, "a", token(2)).await.unwrap().commit().await.unwrap() },
        async {
            postgres::begin(&mut client, "a", token(2)).await.unwrap().commit().await.unwrap();
        },
        async {
            eventually_async("the warnings", LIMIT, || logs.messages().len() == 2).await;
            paused.commit().await.unwrap();
        }
    );
    let warnings = logs.take();
    assert_eq!(warnings.len(), 2);
    assert!(
        warnings.iter().all(|text| text.contains("idle_in_transaction_session_timeout")),
        "{warnings:?}"
    );
}
