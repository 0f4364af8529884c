//! A reader excludes the statements of earlier writers.

use futures::future::try_join_all;
use quorumlock::{
    Locker, SharedGuard,
    fenced::postgres::{begin, exclude_writers},
};

use crate::{
    races::{backend, until_blocked},
    support::postgres::Postgres,
};

async fn as_reader(locker: &Locker, test: impl AsyncFnOnce(&SharedGuard)) {
    let read = locker.run_shared("db", async |guard| {
        test(guard).await;
        anyhow::Ok(())
    });
    read.await.unwrap();
}

#[tokio::test]
async fn reader_waits_for_an_open_write_and_rejects_later_ones() {
    let server = Postgres::start();
    let (mut writing, mut reading) = (server.migrated().await, server.connect().await);
    let (watcher, reader) = (server.connect().await, backend(&reading).await);
    let locker = Locker::open("memory://").await.unwrap();
    let stopped = locker.acquire_fenced("db").await.unwrap().token();

    let open = begin(&mut writing, "db", stopped).await.unwrap();
    as_reader(&locker, async |guard| {
        let (excluded, ()) = tokio::join!(exclude_writers(&mut reading, "db", guard), async {
            until_blocked(&watcher, reader).await;
            open.commit().await.unwrap();
        });
        excluded.unwrap();
    })
    .await;

    assert!(begin(&mut writing, "db", stopped).await.err().unwrap().is_stale());
    begin(&mut writing, "db", locker.acquire_fenced("db").await.unwrap().token()).await.unwrap();
}

#[tokio::test]
async fn readers_succeed_in_any_order_and_at_any_isolation_level() {
    let server = Postgres::start();
    server.migrated().await;
    server.sql("ALTER DATABASE postgres SET default_transaction_isolation = serializable");
    let locker = Locker::open("memory://").await.unwrap();

    as_reader(&locker, async |first| {
        as_reader(&locker, async |second| {
            let calls = [second, first, second, first].map(async |guard| {
                let mut client = server.connect().await;
                for _ in 0..10 {
                    exclude_writers(&mut client, "db", guard).await?;
                }
                anyhow::Ok(())
            });
            try_join_all(calls).await.unwrap();
            assert_eq!(
                server.sql("SELECT fence FROM quorumlock_fence"),
                second.token().to_string()
            );

            #[cfg(feature = "sqlx")]
            {
                use quorumlock::fenced::sqlx::exclude_writers;

                let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
                let calls = [second, first].repeat(20).into_iter();
                try_join_all(calls.map(|guard| exclude_writers(&pool, "sqlx", guard)))
                    .await
                    .unwrap();
                let fence =
                    server.sql("SELECT fence FROM quorumlock_fence WHERE resource = 'sqlx'");
                assert_eq!(fence, second.token().to_string());
            }
        })
        .await;
    })
    .await;
}
