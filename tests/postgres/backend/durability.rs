//! Commits, crashes and failovers. The servers default to `synchronous_commit = off`.

use super::*;

const AWAITING_STANDBY: &str = "pg_stat_activity WHERE wait_event = 'SyncRep'";

/// Makes durable commits wait for a standby that does not exist.
fn require_standby(server: &Postgres) {
    server.sql("ALTER SYSTEM SET synchronous_standby_names = absent");
    server.restart();
    // The checkpointer applies the setting.
    server.sql("CHECKPOINT");
}

#[tokio::test]
#[ignore = "slow"]
async fn crash_keeps_leases_and_completions_but_suspends_grants() {
    let server = Postgres::with_settings(&["wal_writer_delay=10s"]);
    let locker = connect(server.port()).await;
    server.restart();
    assert_eq!(run_once(&locker).await, Once::Ran(()), "a clean restart needs no quarantine");
    let guard = locker.with_options(ttl(60).renew_every(SECOND / 2)).acquire("a").await.unwrap();
    server.crash();
    server.restart();
    renewed(&guard).await;
    let error = locker.try_acquire("b").await.unwrap_err();
    assert!(error.is_no_quorum() && error.to_string().contains("quarantined"), "{error}");
    assert!(error.to_string().contains("trust_durability"), "{error}");
    let newcomer = connect_despite_quarantine(builder(&server.tcp_url())).await;
    assert!(is_quarantined(&locker) && is_quarantined(&newcomer));

    server.sql("UPDATE quorumlock.settings SET trust_durability = true");
    locker.wait_until_ready().await.unwrap();
    assert_eq!(run_once(&locker).await, Once::AlreadyRan);
    guard.release().await.unwrap();

    server.sql("DROP SCHEMA quorumlock CASCADE");
    locker.try_acquire("a").await.unwrap_err();
    eventually_async("a new schema in quarantine", LIMIT, || is_quarantined(&locker)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn promoted_standby_waits_for_the_leases_that_it_missed() {
    let primary = Postgres::start();
    let stranded = connect(primary.port()).await;
    primary.sql("UPDATE quorumlock.settings SET max_ttl_ms = 3000");
    let replication = Proxy::start(primary.port());
    let standby = Postgres::standby_of(replication.port());
    let unresponsive = Proxy::start(primary.port());
    unresponsive.hold();
    let url = primary
        .tcp_url()
        .replace('@', &format!("@{},127.0.0.1:{},", unresponsive.addr(), standby.port()));
    let locker = builder(&url).ttl(3 * SECOND).connect().await.unwrap();
    assert_eq!(locker.diagnose().await[0].master, Some(format!("127.0.0.1:{}", primary.port())));

    replication.cut();
    unresponsive.cut();
    let old = stranded.with_options(ttl(3)).acquire_fenced("a").await.unwrap();
    primary.crash();
    assert_eq!(standby.sql("SELECT pg_promote(), count(*) FROM quorumlock.holders"), "t|0");
    let new = locker.acquire_fenced("a").await.unwrap();
    assert!(old.is_lost(), "two holders");
    assert_eq!(standby.sql("SELECT since > 'epoch' FROM quorumlock.marker"), "t", "no quarantine");
    assert!(new.token() > old.token());
}

#[tokio::test]
async fn writes_count_only_once_they_are_replicated() {
    let server = Postgres::with_settings(&["client_min_messages=error"]);
    let locker = connect(server.port()).await;
    let cancel = format!("SELECT pg_cancel_backend(pid) FROM {AWAITING_STANDBY}");
    let interrupt =
        || eventually_async("the call to fail", LIMIT, || server.sql(&cancel) == "never");
    let job = locker.once("job", HOUR, async |guard: &mut LockGuard| {
        require_standby(&server);
        tokio::select! {
            result = locker.try_acquire("a") => assert!(result.unwrap_err().is_no_quorum()),
            () = interrupt() => {}
        }
        tokio::select! {
            result = guard.extend(60 * SECOND) => assert!(!result.unwrap_err().is_lost()),
            () = interrupt() => {}
        }
        Ok::<(), ()>(())
    });
    let completion = format!("{AWAITING_STANDBY} AND query LIKE '%write_record%'");
    tokio::select! {
        result = job => panic!("the completion did not wait for the standby: {result:?}"),
        () = until_rows(&server, 1, &completion) => {}
    }
}

#[tokio::test]
async fn failed_commit_grants_nothing_and_spares_the_rest_of_its_batch() {
    let (server, locker) = start().await;
    server.sql(
        "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'commit failed'; END $$;
         CREATE CONSTRAINT TRIGGER fail AFTER UPDATE ON quorumlock.locks INITIALLY DEFERRED
         FOR EACH ROW WHEN (NEW.name = 'quorumlock:lock:20') EXECUTE FUNCTION fail()",
    );
    let mut results =
        join_all((0..40).map(async |index: u32| locker.try_acquire(&index.to_string()).await))
            .await;
    assert!(results.remove(20).unwrap_err().to_string().contains("commit failed"));
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}
