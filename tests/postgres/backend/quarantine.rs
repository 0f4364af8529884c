//! What starts a quarantine, and how long it lasts. Tests read its length from the server instead of waiting.

use quorumlock::POSTGRES_SCHEMA;

use super::*;

const TRUST: &str = "UPDATE quorumlock.settings SET trust_durability = true";

/// A client with the default TTL.
fn default(server: &Postgres) -> LockerBuilder {
    Locker::builder().urls(&server.tcp_url()).connect_timeout(LIMIT)
}

/// Uses the server once with this TTL, and disconnects.
async fn use_ttl(server: &Postgres, seconds: u32) {
    connect_despite_quarantine(default(server).new_fleet()).await.shutdown().await;
    server.sql(&format!(
        "SELECT quorumlock.acquire('used', md5('')::uuid, '', {seconds}000, false, NULL), \
         quorumlock.release('used', md5('')::uuid)"
    ));
}

fn crash(server: &Postgres) {
    server.crash();
    server.restart();
}

/// The cause and length in seconds of the latest quarantine.
fn latest(server: &Postgres) -> String {
    server.sql("SELECT cause || ' ' || length_ms / 1000 FROM quorumlock.admission")
}

/// What a client that has not probed the server gets for a free lock.
fn acquire_by_sql(server: &Postgres, name: &str) -> String {
    let reply = server.sql(&format!(
        "SET synchronous_commit = on; SELECT quorumlock.acquire('{name}', md5('b')::uuid, '', 1000, false, NULL)"
    ));
    reply.split(' ').next().unwrap().to_owned()
}

#[tokio::test]
async fn length_is_the_longest_ttl_in_use_between_10_s_and_the_limit() {
    let server = Postgres::start();
    let after_crash = || {
        server.sql("CHECKPOINT");
        crash(&server);
        assert_eq!(acquire_by_sql(&server, "a"), "quarantined");
        let length = latest(&server);
        server.sql("UPDATE quorumlock.admission SET length_ms = 0");
        length
    };
    use_ttl(&server, 1).await;
    assert_eq!(after_crash(), "crash 10");
    use_ttl(&server, 20).await;
    assert_eq!(after_crash(), "crash 20");

    default(&server).max_ttl(30 * SECOND).connect().await.unwrap().shutdown().await;
    assert_eq!(after_crash(), "crash 30");

    default(&server).max_ttl(HOUR).connect().await.unwrap().shutdown().await;
    assert_eq!(after_crash(), "crash 60");
    server.sql("UPDATE quorumlock.settings SET max_ttl_ms = 40000");
    assert_eq!(after_crash(), "crash 40");

    server.sql("UPDATE quorumlock.ttls SET expires_at = now()");
    assert_eq!(after_crash(), "crash 40", "a backup's records count, however old they look");
    assert_eq!(after_crash(), "crash 10");
    server.sql("TRUNCATE quorumlock.ttls");
    assert_eq!(after_crash(), "restore 40");
}

#[tokio::test]
async fn ended_quarantine_stays_ended_and_none_exceeds_its_length() {
    let server = Postgres::start();
    use_ttl(&server, 1).await;
    server.sql("DELETE FROM quorumlock.marker; SELECT quorumlock.quarantine_ms(true)");
    // The clock is set back by an hour.
    server.sql("UPDATE quorumlock.admission SET since = since + interval '1 h'");
    assert!(quarantine(&server) <= 10);
    server.sql("SELECT quorumlock.quarantine_ms(true)");
    assert_eq!(server.sql("SELECT since <= now() FROM quorumlock.admission"), "t");

    server.sql("UPDATE quorumlock.admission SET since = since - interval '10 s'");
    server.sql("UPDATE quorumlock.settings SET max_ttl_ms = 600000");
    let locker = default(&server).max_ttl(600 * SECOND).connect().await.unwrap();
    drop(locker.try_acquire("a").await.unwrap());
    server.sql("UPDATE quorumlock.admission SET since = since + interval '1 h'");
    drop(locker.try_acquire("b").await.unwrap());
}

#[tokio::test]
async fn killed_backend_costs_no_quarantine() {
    let (server, locker) = start().await;
    let guard = locker.acquire("a").await.unwrap();
    let (victim, bystander) = (server.connect().await, server.connect().await);
    let id = victim.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    let pid = rustix::process::Pid::from_raw(id).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
    eventually_async("the server to restart its backends", LIMIT, || bystander.is_closed()).await;
    // The wait timeout is shorter than this client's TTL.
    let other = locker.acquire("b").await.unwrap();
    assert!(locker.try_acquire("a").await.unwrap_err().is_contended());
    drop((guard, other));
}

#[tokio::test]
async fn standby_that_missed_the_first_use_is_quarantined_for_any_ttl() {
    let primary = Postgres::start();
    primary.sql(POSTGRES_SCHEMA);
    primary.sql("CREATE DATABASE copy TEMPLATE postgres");
    let standby = Postgres::standby_of(primary.port());
    standby.sql("SELECT pg_promote()");
    primary.restart();
    for (server, is_promoted) in [(&primary, false), (&standby, true)] {
        for url in [server.tcp_url(), format!("{}?dbname=copy", server.tcp_url())] {
            let locker = connect_despite_quarantine(builder(&url)).await;
            assert_eq!(is_quarantined(&locker), is_promoted, "{url}");
        }
    }
    assert_eq!(latest(&standby), "failover 60");
}

#[tokio::test]
async fn connected_client_remembers_the_ttls_that_a_backup_lacks() {
    let server = Postgres::start();
    use_ttl(&server, 1).await;
    let dump = Postgres::dump(&server.tcp_url(), &[]);
    use_ttl(&server, 40).await;
    let locker = default(&server).connect().await.unwrap();
    server.sql(&format!("DROP SCHEMA quorumlock CASCADE; {dump}"));
    assert!(locker.try_acquire("a").await.unwrap_err().to_string().contains("quarantined"));
    eventually_async("the recorded TTL", LIMIT, || latest(&server) == "restore 40").await;
}

#[tokio::test]
async fn restores_start_a_quarantine_despite_trust_durability() {
    let server = Postgres::start();
    use_ttl(&server, 1).await;
    server.sql(TRUST);
    let dump = Postgres::dump(&server.tcp_url(), &[]);
    let id = || server.sql("SELECT id FROM quorumlock.admission");
    let mut ids = vec![id()];
    for restore in [
        "DELETE FROM quorumlock.marker",
        "SET session_replication_role = replica; TRUNCATE quorumlock.marker",
        "TRUNCATE quorumlock.locks",
        "UPDATE quorumlock.admission SET system = system + 1, started = 'epoch'",
        &format!("DROP SCHEMA quorumlock CASCADE; {dump}"),
        "CREATE TEMP TABLE saved AS TABLE quorumlock.admission; TRUNCATE quorumlock.admission;
         INSERT INTO quorumlock.admission TABLE saved",
    ] {
        server.sql(restore);
        assert_eq!(acquire_by_sql(&server, "a"), "quarantined", "{restore}");
        assert!(!ids.contains(&id()), "{restore}");
        ids.push(id());
        server.sql("UPDATE quorumlock.admission SET length_ms = 0");
    }

    server.sql("DELETE FROM quorumlock.marker; SELECT quorumlock.review(false, 60000)");
    crash(&server);
    assert_eq!(acquire_by_sql(&server, "a"), "quarantined", "a crash must not end it");
    assert_eq!(latest(&server), "restore 60");
}

#[tokio::test]
async fn empty_tables_are_repaired_with_a_quarantine() {
    let server = Postgres::start();
    use_ttl(&server, 1).await;
    let url = add_app(&server);
    let definitions = Postgres::dump(&url, &["--schema-only"]);
    assert!(Postgres::dump(&url, &[]).contains("INSERT INTO quorumlock.admission"));
    let tables = server.sql(
        "SELECT string_agg('quorumlock.' || tablename, ',') FROM pg_tables WHERE schemaname = 'quorumlock'",
    );
    for emptying in
        [format!("TRUNCATE {tables}"), format!("DROP SCHEMA quorumlock CASCADE; {definitions}")]
    {
        server.sql(&emptying);
        let observer = builder(&url).inspect_only().connect().await.unwrap();
        assert!(is_quarantined(&observer));
        let locker = builder(&url).ttl(SECOND).max_ttl(SECOND).connect().await.unwrap();
        assert_eq!(latest(&server), "restore 60", "the TTLs in use are unknown");
        let error = locker.try_acquire("a").await.unwrap_err().to_string();
        assert!(error.contains("quarantined") && error.contains("emptied"), "{error}");
        server.sql("UPDATE quorumlock.admission SET length_ms = 0");
        locker.acquire("a").await.unwrap().release().await.unwrap();
        locker.shutdown().await;
    }
}

#[tokio::test]
async fn failover_is_detected_if_unlogged_tables_survive() {
    let primary = Postgres::start();
    use_ttl(&primary, 1).await;
    primary.sql("ALTER TABLE quorumlock.marker SET LOGGED");
    let standby = Postgres::standby_of(primary.port());
    primary.crash();
    assert_eq!(standby.sql("SELECT pg_promote(), count(*) FROM quorumlock.marker"), "t|1");
    assert_eq!(acquire_by_sql(&standby, "a"), "quarantined");
    assert_eq!(latest(&standby), "failover 10");
}

#[tokio::test]
async fn restart_counts_as_a_failover_if_the_timeline_is_withheld() {
    let server = Postgres::start();
    server.sql("CREATE USER app; GRANT CREATE ON DATABASE postgres TO app");
    server.sql("REVOKE EXECUTE ON FUNCTION pg_walfile_name FROM PUBLIC");
    let locker = builder(&url_as("app", &server)).connect().await.unwrap();
    drop(locker.try_acquire("a").await.unwrap());
    server.restart();
    eventually_async("a quarantine", LIMIT, || is_quarantined(&locker)).await;
}

/// Moving the expiry time back has the same effect as a new server whose clock is ahead.
#[tokio::test]
async fn leases_get_their_full_ttl_on_a_new_servers_clock() {
    let primary = Postgres::start();
    use_ttl(&primary, 1).await;
    primary.sql(TRUST);
    let lease_that_looks_expired = |server: &Postgres, name: &str| {
        server.sql(&format!(
            "SELECT quorumlock.acquire('{name}', md5('a')::uuid, '', 60000, false, NULL);
             UPDATE quorumlock.locks SET expires_at = now() - interval '5 s' WHERE name = '{name}'"
        ))
    };
    lease_that_looks_expired(&primary, "restarted");
    primary.restart();
    assert_eq!(acquire_by_sql(&primary, "restarted"), "busy");

    lease_that_looks_expired(&primary, "promoted");
    primary.sql(
        "UPDATE quorumlock.locks SET expires_at = now() + interval '1 h' WHERE name = 'restarted'",
    );
    let standby = Postgres::standby_of(primary.port());
    primary.crash();
    standby.sql("SELECT pg_promote()");
    let before = standby.sql("SELECT quorumlock.sweep(); SELECT clock_timestamp()");
    let before = before.lines().last().unwrap();
    assert_eq!(acquire_by_sql(&standby, "promoted"), "busy");
    let is_full = format!(
        "SELECT expires_at >= '{before}'::timestamptz + interval '60 s' FROM quorumlock.locks WHERE name = 'promoted'"
    );
    assert_eq!(standby.sql(&is_full), "t");
    let is_bounded = "SELECT max(remaining_ms) <= 60000 FROM quorumlock.holders";
    assert_eq!(standby.sql(is_bounded), "t", "a clock that is behind must not lengthen a lease");
    assert_eq!(acquire_by_sql(&standby, "free"), "granted");
}

#[tokio::test]
async fn dead_holder_does_not_outlast_repeated_restarts() {
    let server = Postgres::start();
    use_ttl(&server, 1).await;
    server.sql(TRUST);
    // Has the effect of time passing.
    let age = |interval: &str| {
        server.sql(&format!(
            "SET synchronous_commit = on; UPDATE quorumlock.admission SET since = since - interval '{interval}';
             UPDATE quorumlock.locks SET expires_at = expires_at - interval '{interval}'"
        ))
    };
    let holder = |name: &str| format!("'{name}', md5('a')::uuid");
    let hold = |name: &str| {
        server.sql(&format!("SELECT quorumlock.acquire({}, '', 60000, false, NULL)", holder(name)))
    };
    let held_after_review = |server: &Postgres| {
        server.sql("SET synchronous_commit = on; SELECT quorumlock.catch_up(0)");
        server.sql("SELECT encode(name, 'escape') FROM quorumlock.holders ORDER BY name")
    };
    hold("old");
    age("20 s");
    hold("dead");
    let token = hold("renewed").replace("granted ", "");
    age("341 s");
    server.restart();
    assert_eq!(held_after_review(&server), "dead\nrenewed");

    server.sql(&format!("SELECT quorumlock.extend({}, {token}, 60000)", holder("renewed")));
    age("61 s");
    crash(&server);
    assert_eq!(held_after_review(&server), "renewed");
    server.restart();
    assert_eq!(held_after_review(&server), "renewed", "it has not expired yet");

    age("61 s");
    let standby = Postgres::standby_of(server.port());
    standby.sql("SELECT pg_promote()");
    assert_eq!(held_after_review(&standby), "renewed", "the standby's clock may be ahead");
    server.restart();
    assert_eq!(held_after_review(&server), "");
}

#[tokio::test]
async fn revived_lease_ends_only_if_the_timeline_rules_out_a_promotion() {
    let server = Postgres::start();
    use_ttl(&server, 1).await;
    server.sql(TRUST);
    let withhold = |function: &str| {
        server.sql(&format!("ALTER FUNCTION {function} RENAME TO withheld_{function}"));
    };
    let held_after = |server: &Postgres, seconds: u32| {
        server.sql(&format!(
            "UPDATE quorumlock.admission SET since = since - interval '{seconds} s';
             UPDATE quorumlock.locks SET expires_at = expires_at - interval '{seconds} s' WHERE owner IS NOT NULL;
             SET synchronous_commit = on; SELECT quorumlock.catch_up(0)"
        ));
        server.sql("SELECT count(*) FROM quorumlock.holders")
    };
    let hold_and_revive = || {
        server.sql("SELECT quorumlock.acquire('a', md5('a')::uuid, '', 60000, false, NULL)");
        server.restart();
        assert_eq!(held_after(&server, 0), "1");
    };
    withhold("pg_control_system");
    hold_and_revive();
    let standby = Postgres::standby_of(server.port());
    standby.sql("SELECT pg_promote()");
    assert_eq!(held_after(&standby, 90), "1", "the standby's clock may be ahead");
    server.restart();
    assert_eq!(held_after(&server, 90), "0");
    assert!(latest(&server).starts_with("failover"), "the cluster is unknown");

    withhold("pg_walfile_name");
    hold_and_revive();
    server.restart();
    assert_eq!(held_after(&server, 90), "1", "this may have been a promotion");
    server.restart();
    assert_eq!(held_after(&server, 361), "0");
}

#[tokio::test]
async fn leases_count_from_the_review_if_a_promotion_keeps_the_timeline() {
    let primary = Postgres::start();
    use_ttl(&primary, 1).await;
    primary.sql(TRUST);
    let standby = Postgres::standby_of(primary.port());
    let is_old = "pg_postmaster_start_time() started WHERE started < now() - interval '2 s'";
    until_rows(&standby, 1, is_old).await;
    primary.sql("SELECT quorumlock.acquire('a', md5('a')::uuid, '', 2000, false, NULL)");
    until_rows(&standby, 1, "quorumlock.locks WHERE name = 'a'").await;
    primary.crash();
    standby.sql("SELECT pg_promote()");
    standby.sql("UPDATE quorumlock.admission SET timeline = (quorumlock.server()).timeline");
    assert_eq!(acquire_by_sql(&standby, "a"), "busy");
}

#[tokio::test]
async fn failover_does_not_end_a_running_quarantine() {
    let primary = Postgres::start();
    use_ttl(&primary, 1).await;
    primary.sql(TRUST);
    primary.sql("DELETE FROM quorumlock.marker; SELECT quorumlock.quarantine_ms(true)");
    primary.sql("UPDATE quorumlock.admission SET since = since - interval '15 s'");
    let standby = Postgres::standby_of(primary.port());
    primary.crash();
    standby.sql("SELECT pg_promote()");
    assert_eq!(acquire_by_sql(&standby, "a"), "quarantined");
}

#[tokio::test]
async fn copy_of_the_database_is_quarantined_once_the_original_was_used() {
    let server = Postgres::start();
    server.sql(POSTGRES_SCHEMA);
    for (copy, is_used) in [("unused", false), ("used", true)] {
        server.sql(&format!("CREATE DATABASE {copy} TEMPLATE postgres"));
        let url = format!("{}{copy}", server.tcp_url().trim_end_matches("postgres"));
        assert_eq!(is_quarantined(&connect_despite_quarantine(builder(&url)).await), is_used);
        use_ttl(&server, 1).await;
    }
}

#[tokio::test]
async fn clients_write_nothing_during_a_restore() {
    let server = Postgres::start();
    use_ttl(&server, 1).await;
    let [definitions, data, keys] = ["pre-data", "data", "post-data"]
        .map(|section| Postgres::dump(&server.tcp_url(), &["--section", section]));
    let locker = default(&server).connect().await.unwrap();
    server.sql(&format!("DROP SCHEMA quorumlock CASCADE; {definitions}"));
    for rest in [data, keys] {
        let error = locker.try_acquire("a").await.unwrap_err().to_string();
        assert!(error.contains("restored completely"), "{error}");
        server.sql(&rest);
    }
    eventually_async("a quarantine", LIMIT, || is_quarantined(&locker)).await;
}

#[tokio::test]
async fn read_only_role_cannot_change_the_quarantine() {
    let server = Postgres::start();
    use_ttl(&server, 1).await;
    server.sql("CREATE USER reader; GRANT USAGE ON SCHEMA quorumlock TO reader");
    server.sql("GRANT SELECT ON ALL TABLES IN SCHEMA quorumlock TO reader");
    let reader = server.connect().await;
    reader.batch_execute("SET ROLE reader").await.unwrap();
    for call in ["review(false, 0)", "record_ttl(60000)"] {
        let error = reader.batch_execute(&format!("SELECT quorumlock.{call}")).await.unwrap_err();
        assert!(format!("{error:?}").contains("permission denied"), "{error:?}");
    }
    let trigger = "CREATE TEMP TABLE own ();
        CREATE TRIGGER own AFTER DELETE ON own EXECUTE FUNCTION quorumlock.request_quarantine(); DELETE FROM own";
    reader.batch_execute(trigger).await.unwrap();
    assert_eq!(acquire_by_sql(&server, "a"), "granted");
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn operator_shortens_a_long_quarantine_unless_a_long_lock_is_held() {
    use quorumlock::internal::AdmitError;

    let server = Postgres::start();
    assert_eq!(default(&server).prepare_admit().await.unwrap_err(), AdmitError::NoFleet);
    let locker = default(&server).new_fleet().max_ttl(60 * SECOND).connect().await.unwrap();
    let guard = locker.with_options(ttl(60)).acquire("long").await.unwrap();
    server.sql("DELETE FROM quorumlock.marker; SELECT quorumlock.quarantine_ms(true)");
    eventually_async("a quarantine", LIMIT, || is_quarantined(&locker)).await;
    let held = AdmitError::Held { lock: Some("long".to_owned()), ttl: 60 * SECOND };
    assert_eq!(default(&server).prepare_admit().await.unwrap_err(), held);
    guard.release().await.unwrap();
    locker.shutdown().await;
    let locker = default(&server).connect().await.unwrap();
    let refusal = builder(&add_app(&server)).prepare_admit().await.unwrap_err();
    assert!(refusal.to_string().contains("owner"), "{refusal}");

    let plan = default(&server).prepare_admit().await.unwrap();
    assert_eq!((plan.wait(), latest(&server).as_str()), (10 * SECOND, "restore 60"));
    plan.apply().await.unwrap();
    assert_eq!(
        server.sql("SELECT since + interval '10 s' <= now() FROM quorumlock.admission"),
        "t"
    );
    drop(locker.try_acquire("a").await.unwrap());
    assert_eq!(server.sql("SELECT quorumlock.length_ms(0)"), "10000");
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn admitting_an_unused_schema_still_waits_for_short_locks() {
    let server = Postgres::start();
    server.sql(POSTGRES_SCHEMA);
    let plan = default(&server).prepare_admit().await.unwrap();
    assert_eq!(plan.wait(), 10 * SECOND);
    tokio::select! {
        result = plan.apply() => panic!("the command did not wait: {result:?}"),
        () = eventually_async("a short quarantine", LIMIT, || latest(&server) == "restore 10") => {}
    }
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn admit_with_a_ttl_above_the_recorded_one_does_not_lengthen_the_quarantine() {
    let server = Postgres::start();
    use_ttl(&server, 20).await;
    server.sql("DELETE FROM quorumlock.marker; SELECT quorumlock.quarantine_ms(true)");
    server.sql("UPDATE quorumlock.admission SET since = since - interval '18 s'");

    let plan = default(&server).ttl(60 * SECOND).prepare_admit().await.unwrap();
    plan.apply().await.unwrap();
    assert_eq!(server.sql("SELECT quorumlock.length_ms(0)"), "20000");
}

#[cfg(feature = "cli")]
#[tokio::test]
#[ignore = "slow"]
async fn admit_names_the_ttl_of_a_client_that_restores_the_quarantine() {
    let server = Postgres::start();
    use_ttl(&server, 60).await;
    server.sql("DELETE FROM quorumlock.marker; SELECT quorumlock.quarantine_ms(true)");
    let end = || server.sql("SELECT admitted_at FROM quorumlock.state");
    let end_before = end();

    let plan = default(&server).prepare_admit().await.unwrap();
    let client_probes = async {
        eventually_async("a short quarantine", LIMIT, || latest(&server) == "restore 10").await;
        server.sql("SELECT quorumlock.probe(true, true, 60000, 0)");
    };
    let error = tokio::join!(plan.apply(), client_probes).0.unwrap_err().to_string();
    assert!(error.contains("TTL of 60 s") && error.contains("max_ttl"), "{error}");
    assert_eq!(end(), end_before);
}
