//! The findings of `diagnose`, for a superuser and for a role without access to the statistics of other roles.

use super::*;

struct Doctor {
    server: Postgres,
    superuser: Locker,
    app: Locker,
}

impl Doctor {
    async fn start(settings: &[&str]) -> Self {
        let server = Postgres::with_settings(&[&["fsync=on"], settings].concat());
        connect(server.port()).await.shutdown().await;
        server.sql(
            "CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA quorumlock TO app;
             GRANT ALL ON ALL TABLES IN SCHEMA quorumlock TO app",
        );
        let inspect =
            |role| builder(&server.tcp_url().replace("quorumlock", role)).inspect_only().connect();
        let (superuser, app) =
            (inspect("quorumlock").await.unwrap(), inspect("app").await.unwrap());
        Self { server, superuser, app }
    }

    async fn expect(&self, expected: &[&str]) {
        expect(&self.superuser, expected).await;
        expect(&self.app, expected).await;
    }

    fn reload(&self, setting: &str) {
        self.server.sql(&format!("ALTER SYSTEM SET {setting}"));
        self.server.sql("SELECT pg_reload_conf()");
    }
}

/// Waits until there is exactly one finding for each of the `expected` texts.
async fn expect(locker: &Locker, expected: &[&str]) {
    let started = Instant::now();
    loop {
        let diagnosis = locker.diagnose().await.remove(0);
        let found = [diagnosis.problems, diagnosis.warnings].concat();
        let is_found = |text: &&str| found.iter().any(|finding| finding.contains(text));
        if found.len() == expected.len() && expected.iter().all(is_found) {
            return;
        }
        assert!(started.elapsed() < LIMIT, "expected {expected:?}, found {found:?}");
        sleep(SECOND / 20).await;
    }
}

#[tokio::test]
async fn read_only_primary_is_reported() {
    let doctor = Doctor::start(&[]).await;
    doctor.reload("default_transaction_read_only = on");
    doctor.expect(&["no lock can be granted"]).await;
    assert_eq!(doctor.app.diagnose().await[0].problems.len(), 1);

    let url = doctor.server.tcp_url();
    let error = builder(&url).connect_timeout(SECOND * 2).connect().await.unwrap_err().to_string();
    assert!(error.contains("turn off default_transaction_read_only"), "{error}");
}

#[tokio::test]
async fn only_physical_standbys_count_as_asynchronous_replication() {
    let doctor = Doctor::start(&["wal_level=logical"]).await;
    let server = &doctor.server;
    server.sql("UPDATE quorumlock.settings SET trust_durability = true");
    server.sql("SELECT pg_create_logical_replication_slot('logical', 'test_decoding')");
    let backup = ["-D", "backup", "--wal-method=none", "--checkpoint=fast", "--max-rate=32"];
    let _clients = [
        server.spawn_client("pg_receivewal", &["-D", ".", "--no-loop"]),
        server
            .spawn_client("pg_recvlogical", &["-S", "logical", "--start", "-f", "-", "--no-loop"]),
        server.spawn_client("pg_basebackup", &backup),
    ];
    until_rows(server, 3, "pg_stat_replication").await;
    doctor.expect(&[]).await;

    server.sql("SELECT pg_create_physical_replication_slot('unused')");
    doctor.expect(&["unused replication slot"]).await;
    server.sql("SELECT pg_drop_replication_slot('unused')");
    let standby = Postgres::standby_of(server.port());
    doctor.expect(&[r#"["walreceiver"] is asynchronous"#]).await;
    doctor.reload("synchronous_standby_names = walreceiver");
    doctor.expect(&[]).await;
    drop(standby);
    doctor.expect(&["missing synchronous standby"]).await;
}

#[tokio::test]
async fn every_way_to_disable_autovacuum_is_found() {
    let doctor = Doctor::start(&[]).await;
    doctor.server.sql("ALTER TABLE quorumlock.locks SET (autovacuum_enabled = 'on')");
    doctor.expect(&[]).await;
    doctor.server.sql("ALTER TABLE quorumlock.locks SET (autovacuum_enabled = 0)");
    doctor.reload("track_counts = off");
    doctor.reload("autovacuum = off");
    doctor.expect(&["autovacuum_enabled", "track_counts = on", "autovacuum = on"]).await;
}

#[tokio::test]
async fn hidden_transaction_is_reported_only_if_it_delays_cleanup() {
    let doctor = Doctor::start(&[]).await;
    let other = doctor.server.connect().await;
    other.batch_execute("BEGIN; SELECT").await.unwrap();
    doctor.expect(&[]).await;
    other.batch_execute("SELECT txid_current()").await.unwrap();
    expect(&doctor.superuser, &[]).await;
    expect(&doctor.app, &["pg_read_all_stats"]).await;
}

#[tokio::test]
async fn missing_privileges_do_not_hide_other_findings() {
    let doctor = Doctor::start(&[]).await;
    doctor.server.sql("REVOKE SELECT ON pg_stat_activity FROM PUBLIC");
    let locker =
        builder(&doctor.server.tcp_url().replace("quorumlock", "app")).connect().await.unwrap();
    locker.try_acquire("a").await.unwrap().release().await.unwrap();
    assert!(locker.is_ready());
    expect(&doctor.app, &["cannot check replication"]).await;
    doctor.server.sql("REVOKE USAGE ON SCHEMA quorumlock FROM app");
    doctor.reload("fsync = off");
    expect(&doctor.app, &["cannot check replication", "fsync", "privileges"]).await;
}

#[tokio::test]
async fn search_path_matters_only_to_a_role_that_can_create_tables_there() {
    let doctor = Doctor::start(&[]).await;
    doctor.reload("search_path = quorumlock");
    expect(&doctor.superuser, &["search_path"]).await;
    expect(&doctor.app, &[]).await;
}

#[tokio::test]
async fn dropped_tables_are_reported_with_a_remedy_that_works() {
    let server = Postgres::with_settings(&["fsync=on"]);
    let all = "settings, marker, locks, waiters, records, admission, ttls";
    for tables in [all, "settings", "waiters", "ttls"] {
        let locker = connect(server.port()).await;
        locker.acquire("a").await.unwrap().release().await.unwrap();
        locker.shutdown().await;
        server.sql(&format!("SET search_path = quorumlock; DROP TABLE {tables} CASCADE"));

        let advice = "stop all clients, run DROP SCHEMA quorumlock CASCADE";
        let error = builder(&server.url()).connect().await.unwrap_err().to_string();
        assert!(error.contains(advice), "{tables}: {error}");
        let observer = builder(&server.url()).inspect_only().connect_lazy().unwrap();
        expect(&observer, &[advice]).await;
        assert!(!observer.is_ready());
        server.sql("DROP SCHEMA quorumlock CASCADE");
    }
}

/// Pgpool-II sends a single statement to any server, but a query of several to the primary.
#[tokio::test]
async fn writability_is_checked_with_a_query_for_the_primary() {
    let server = Postgres::with_settings(&["log_statement=all", "logging_collector=on"]);
    connect(server.port()).await.shutdown().await;
    let log = || server.sql("SELECT pg_read_file(pg_current_logfile())");
    eventually_async("the log", LIMIT, || log().contains("quorumlock.probe")).await;
    assert!(!log().contains("SHOW transaction_read_only"));
    assert!(log().contains("statement: SET LOCAL lock_timeout = 1000; SELECT pg_is_in_recovery()"));
}
