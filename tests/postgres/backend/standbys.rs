//! Switchovers behind poolers, and missing synchronous standbys.

use tokio::{runtime::Handle, time};

use super::*;
use crate::support::postgres::pgbouncer::PgBouncer;

const WAITING: &str = "pg_stat_activity WHERE wait_event = 'SyncRep'";
const LISTENING: &str = "pg_stat_activity WHERE query LIKE 'SET%LISTEN%' AND state = 'idle'";

fn url_of_both(first: u16, second: u16) -> String {
    url_of(second).replace('@', &format!("@127.0.0.1:{first},"))
}

/// Enough names to use every connection.
fn names() -> Vec<String> {
    (0..20).map(|index: u32| index.to_string()).collect()
}

fn require_standby(server: &Postgres, names: &str) {
    server.sql(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
    server.restart();
    // The checkpointer applies the setting.
    server.sql("CHECKPOINT");
}

async fn until_unwritable(locker: &Locker, cause: &str) {
    let state = || locker.nodes().remove(0).state;
    eventually_async(
        cause,
        LIMIT,
        || matches!(state(), NodeState::Unwritable { why } if why.contains(cause)),
    )
    .await;
}

#[tokio::test]
async fn every_connection_follows_a_switchover_behind_poolers() {
    let (old, _) = start().await;
    old.sql("UPDATE quorumlock.settings SET max_ttl_ms = 3000");
    let new = Postgres::standby_of(old.port());
    let poolers = [PgBouncer::start(&old), PgBouncer::start(&new)];
    let pooled = || builder(&url_of_both(poolers[0].port(), poolers[1].port())).ttl(3 * SECOND);
    let locker = pooled().listen_url(url_of_both(old.port(), new.port())).connect().await.unwrap();
    let reader = pooled().inspect_only().connect().await.unwrap();
    for name in names() {
        assert_eq!((locker.holder(&name).await, reader.holder(&name).await), (Ok(None), Ok(None)));
    }
    until_rows(&old, 1, LISTENING).await;

    old.demote();
    new.sql("SELECT pg_promote()");
    let names = names();
    let guards = try_join_all(names.iter().map(|name| locker.acquire(name))).await.unwrap();
    for name in &names {
        assert!(reader.holder(name).await.unwrap().is_some(), "a stale read");
    }
    renewed(&guards[0]).await;
    until_rows(&new, 1, LISTENING).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn listener_leaves_a_server_that_was_made_read_only() {
    let (old, _) = start().await;
    let new = Postgres::standby_of(old.port());
    // The client runs on this runtime, so that it follows the test's clock.
    let builder = builder(&old.url()).runtime(Handle::current());
    let _locker = builder.listen_url(url_of_both(old.port(), new.port())).connect().await.unwrap();
    until_rows(&old, 1, LISTENING).await;
    old.sql("ALTER SYSTEM SET default_transaction_read_only = on");
    old.sql("SELECT pg_reload_conf()");
    eventually_async("the reload", LIMIT, || old.sql("SHOW transaction_read_only") == "on").await;
    new.sql("SELECT pg_promote()");
    sleep(SECOND / 10).await;
    time::pause();
    time::advance(15 * SECOND).await;
    time::resume();
    until_rows(&new, 1, LISTENING).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn missing_standby_does_not_accumulate_backends() {
    for is_pooled in [false, true] {
        let (server, _) = start().await;
        require_standby(&server, "walreceiver");
        let pooler = is_pooled.then(|| PgBouncer::start(&server));
        let locker = connect(pooler.as_ref().map_or(server.port(), PgBouncer::port)).await;
        for round in 0..2 {
            let names: Vec<String> = names().iter().map(|name| format!("{round}:{name}")).collect();
            let results = join_all(names.iter().map(|name| locker.try_acquire(name))).await;
            assert!(
                results.iter().all(|result| result.as_ref().is_err_and(AcquireError::is_no_quorum))
            );
            let waiting = server.sql(&format!("SELECT count(*) FROM {WAITING}"));
            assert!(waiting.parse::<u32>().unwrap() <= 4, "{waiting}");
            until_unwritable(&locker, "synchronous standby").await;
        }
        until_rows(&server, 0, WAITING).await;
        until_rows(&server, 0, "quorumlock.holders").await;

        let waiter = spawn_acquire(&locker, "a");
        until_rows(&server, 1, WAITING).await;
        let _standby = Postgres::standby_of(server.port());
        drop(waiter.await.unwrap().unwrap());
        eventually_async("readiness", LIMIT, || locker.is_ready()).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn role_that_cannot_terminate_its_backend_sends_no_further_commit() {
    let (server, _) = start().await;
    server.sql(
        "CREATE ROLE app LOGIN IN ROLE quorumlock;
         REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC, quorumlock",
    );
    require_standby(&server, "absent");
    let locker = builder(&server.tcp_url().replace("quorumlock", "app")).connect().await.unwrap();
    locker.try_acquire("a").await.unwrap_err();
    let error = locker.try_acquire("a").await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("still waits"), "{error}");
    until_rows(&server, 1, WAITING).await;
    require_standby(&server, "");
    drop(locker.acquire("a").await.unwrap());
}

#[tokio::test]
#[ignore = "slow"]
async fn unresponsive_standby_is_reported_until_the_failover() {
    let (primary, _) = start().await;
    primary.sql("UPDATE quorumlock.settings SET max_ttl_ms = 3000");
    require_standby(&primary, "*");
    let replication = Proxy::start(primary.port());
    let standby = Postgres::standby_of(replication.port());
    let url = url_of_both(primary.port(), standby.port());
    let locker = builder(&url).ttl(3 * SECOND).wait_timeout(3 * LIMIT).connect().await.unwrap();
    locker.acquire("a").await.unwrap().release().await.unwrap();

    replication.hold();
    let waiter = spawn_acquire(&locker, "a");
    until_unwritable(&locker, "does not confirm").await;
    assert!(!waiter.is_finished());
    primary.crash();
    replication.cut();
    require_standby(&standby, "");
    standby.sql("SELECT pg_promote()");
    drop(waiter.await.unwrap().unwrap());
    eventually_async("readiness", LIMIT, || locker.is_ready()).await;
}

#[tokio::test]
async fn shutdown_leaves_no_commit_waiting() {
    let (server, _) = start().await;
    require_standby(&server, "absent");
    // No timeout ends the commit.
    let locker = builder(&server.tcp_url()).node_timeout(LIMIT).connect().await.unwrap();
    let _waiter = spawn_acquire(&locker, "a");
    until_rows(&server, 1, WAITING).await;
    locker.shutdown().await;
    until_rows(&server, 0, WAITING).await;
    until_rows(&server, 0, "quorumlock.holders").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn waiting_renewal_makes_the_node_unwritable() {
    let (server, _) = start().await;
    let locker = builder(&server.tcp_url()).renew_every(SECOND / 10).connect().await.unwrap();
    let _guard = locker.acquire("a").await.unwrap();
    server.sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'");
    server.sql("SELECT pg_reload_conf()");
    until_unwritable(&locker, "0 of 1 connected").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn first_timeout_names_the_missing_standby() {
    let (server, _) = start().await;
    require_standby(&server, "absent");
    let error = connect(server.port()).await.try_acquire("a").await.unwrap_err();
    let text = error.to_string();
    assert!(error.is_no_quorum() && error.is_retryable(), "{text}");
    assert!(text.contains("synchronous standby") && !text.contains("node_timeout"), "{text}");
}

#[tokio::test]
async fn schema_is_installed_without_waiting_for_the_standby() {
    let server = Postgres::start();
    require_standby(&server, "*");
    let locker = connect(server.port()).await;
    until_rows(&server, 0, WAITING).await;
    let _standby = Postgres::standby_of(server.port());
    drop(locker.acquire("a").await.unwrap());
}

#[tokio::test]
async fn standby_that_confirms_commits_need_not_be_visible() {
    let server = Postgres::start();
    require_standby(&server, "*");
    let _standby = Postgres::standby_of(server.port());
    server.sql(
        "ALTER VIEW pg_stat_replication RENAME TO hidden;
         CREATE VIEW public.pg_stat_replication AS SELECT * FROM hidden WHERE false",
    );
    let locker = connect(server.port()).await;
    assert!(locker.is_ready());
    assert_eq!(run_once(&locker).await, Once::Ran(()));
    let diagnosis = locker.diagnose().await.remove(0);
    assert!(!diagnosis.problems.concat().contains("standby"), "{diagnosis:?}");
    assert!(diagnosis.warnings.concat().contains("0 of 1"), "{diagnosis:?}");
}

#[cfg(feature = "cli")]
#[tokio::test]
#[ignore = "slow"]
async fn commands_report_a_missing_standby_and_leave_no_backend() {
    let (server, _) = start().await;
    require_standby(&server, "absent");
    for args in [&["doctor"][..], &["run", "-w", "1s", "a", "--", "true"]] {
        let mut command = tokio::process::Command::from(test_support::cli!(server.tcp_url()));
        command.args(args).kill_on_drop(true);
        let output = command.output().await.unwrap();
        let is_reported = String::from_utf8_lossy(&output.stdout).contains("synchronous standby");
        assert!(
            if args[0] == "run" { !output.status.success() } else { is_reported },
            "{output:?}"
        );
        until_rows(&server, 0, WAITING).await;
    }
}
