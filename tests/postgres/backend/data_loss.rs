//! A database that has lost its schema never passes for a new one, with default settings.

use quorumlock::POSTGRES_SCHEMA;

use super::*;
use crate::support::{
    logs::Logs,
    quarantine::{
        assert_exclusive_after_data_loss, assert_long_ttl_needs_max_ttl,
        connect_despite_quarantine, until_quarantined_beyond,
    },
};

const DROP_SCHEMA: &str = "DROP SCHEMA IF EXISTS quorumlock CASCADE";

fn default(server: &Postgres) -> LockerBuilder {
    Locker::builder().urls(&server.tcp_url()).connect_timeout(LIMIT)
}

#[tokio::test]
async fn new_schema_is_quarantined_for_max_ttl_however_it_was_installed() {
    let server = Postgres::start();
    for is_migrated in [false, true] {
        let cases = [
            (default(&server), 10),
            (default(&server).ttl(2 * SECOND), 10),
            (default(&server).max_ttl(30 * SECOND), 30),
            (default(&server).new_fleet().existing_fleet(), 10),
            (default(&server).new_fleet(), 0),
        ];
        for (settings, seconds) in cases {
            server.sql(DROP_SCHEMA);
            if is_migrated {
                server.sql(POSTGRES_SCHEMA);
            }
            let locker = connect_despite_quarantine(settings).await;
            let length = server.sql("SELECT length_ms / 1000 FROM quorumlock.admission");
            assert_eq!(length, seconds.to_string(), "{is_migrated}");
            match locker.try_acquire("a").await {
                Ok(_granted) => assert_eq!(seconds, 0),
                Err(error) => assert!(error.to_string().contains("new_fleet()"), "{error}"),
            }
            locker.shutdown().await;
        }
    }
}

#[tokio::test]
async fn inspecting_client_never_waits_and_reports_an_unused_schema_as_ready() {
    let server = Postgres::start();
    let inspect = async || default(&server).inspect_only().connect().await.unwrap().is_ready();
    assert!(inspect().await);
    server.sql(POSTGRES_SCHEMA);
    assert!(inspect().await);

    let _locking = connect_despite_quarantine(default(&server)).await;
    assert!(!inspect().await, "the quarantine has begun");
}

#[tokio::test]
async fn long_ttl_needs_max_ttl() {
    let server = Postgres::start();
    assert_long_ttl_needs_max_ttl(|| default(&server), async || drop(server.sql(DROP_SCHEMA)))
        .await;
}

#[tokio::test]
async fn new_client_raises_a_running_quarantine_to_its_max_ttl() {
    let server = Postgres::start();
    let started = Instant::now();
    let smaller = connect_despite_quarantine(default(&server)).await;
    let _larger = connect_despite_quarantine(default(&server).max_ttl(60 * SECOND)).await;
    until_quarantined_beyond(&smaller, started + 59 * SECOND).await;
}

#[tokio::test]
async fn only_a_client_with_a_smaller_max_ttl_warns() {
    let server = Postgres::start();
    let logs = Logs::default();
    let _logging = logs.capture_warnings();
    // The server rounds the record up to whole seconds.
    let longer = Duration::from_millis(20_500);
    for (max_ttl, warnings) in [(2 * SECOND, 0), (longer, 0), (longer, 0), (10 * SECOND, 1)] {
        let settings = default(&server).new_fleet().ttl(SECOND).max_ttl(max_ttl);
        settings.connect().await.unwrap().shutdown().await;
        let logged = logs.take().into_iter().filter(|text| text.contains("same max_ttl"));
        assert_eq!(logged.count(), warnings, "{max_ttl:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn dropped_schema_allows_no_second_holder() {
    let server = Postgres::start();
    assert_exclusive_after_data_loss(|| default(&server), async || drop(server.sql(DROP_SCHEMA)))
        .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn recreated_database_allows_no_second_holder() {
    let server = Postgres::start();
    server.sql("CREATE DATABASE app");
    let recreate = async || {
        server.sql("DROP DATABASE app WITH (FORCE)");
        server.sql("CREATE DATABASE app");
    };
    let url = format!("{}?dbname=app", server.tcp_url());
    assert_exclusive_after_data_loss(|| Locker::builder().urls(&url), recreate).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn first_try_on_a_new_database_succeeds() {
    let server = Postgres::start();
    drop(Locker::open(&server.tcp_url()).await.unwrap().try_acquire("a").await.unwrap());
}

#[cfg(feature = "cli")]
#[test]
#[ignore = "slow"]
fn first_runs_of_the_cli_wait_once() {
    let server = Postgres::start();
    let binary = env!("CARGO_BIN_EXE_quorumlock");
    crate::support::quarantine::assert_first_runs_wait(binary, &server.tcp_url());
}
