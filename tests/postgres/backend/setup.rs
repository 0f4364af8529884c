//! URLs, credentials, privileges and schema installation.

use std::sync::{Arc, Mutex};

use quorumlock::{Credentials, Diagnosis, POSTGRES_SCHEMA};

use super::*;

#[tokio::test]
async fn invalid_configurations_are_rejected_without_their_passwords() {
    let valid = "postgres://u:hunter2@127.0.0.1/db";
    for (builder, cause) in [
        (builder("postgres://u:hunter2@,/db"), "host is missing"),
        (builder("postgres://u:hunter2"), "port is invalid"),
        (builder("postgres://u:1/hunter2@127.0.0.1/db"), "percent-encode"),
        (builder("postgres://u:1?hunter=2@127.0.0.1/db"), "percent-encode"),
        (builder("postgres://127.0.0.1?password=a&hunter2"), "percent-encode"),
        (builder(&format!("{valid}?ssl_mode=require")), "ssl_mode"),
        (builder(&format!("{valid}?sslmode=yes")), "verify-full"),
        (builder(&format!("{valid}?sslcert=alone")), "TLS"),
        (builder(&format!("{valid}?port=1,2")), "hosts and ports"),
        (builder(&format!("{valid},{valid}")), "one URL"),
        (builder(&format!("{valid},redis://127.0.0.1")), "mixed"),
        (builder(valid).listen_url("redis://:hunter2@127.0.0.1"), "scheme"),
        (builder("redis://127.0.0.1").listen_url(valid), "listen_url"),
        (builder("postgre://u:hunter2@127.0.0.1"), "etcds, postgres"),
        (builder(valid).raw_lock_keys(), "raw_lock_keys"),
        (builder(valid).trust_durability(), "quorumlock.settings"),
        (builder(valid).key_prefix("x".repeat(1_025)), "key_prefix"),
    ] {
        // The runtime has shut down, so nothing can connect.
        let idle = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let builder = builder.runtime(idle.handle().clone());
        idle.shutdown_background();
        assert_refused(builder, cause).await;
    }
}

#[tokio::test]
async fn ten_clients_install_the_schema_together_under_a_serializable_default() {
    let server = Postgres::with_settings(&["default_transaction_isolation=serializable"]);
    server
        .migrated()
        .await
        .batch_execute("INSERT INTO quorumlock_fence VALUES ('a', 7)")
        .await
        .unwrap();
    join_all((0..10).map(async |index: u32| {
        let locker = connect(server.port()).await;
        locker.try_acquire(&index.to_string()).await.unwrap().release().await.unwrap();
        locker.acquire("shared").await.unwrap().release().await.unwrap();
    }))
    .await;
    assert_eq!(server.sql("TABLE quorumlock_fence"), "a|7");
}

#[tokio::test]
#[ignore = "slow"]
async fn missing_privileges_and_unknown_versions_are_reported_and_change_nothing() {
    let server = Postgres::start();
    let app = || builder(&url_as("app", &server));
    server.sql("CREATE USER app");
    assert_refused(app(), "grant CREATE").await;
    let observer = app().inspect_only().connect().await.unwrap();
    assert_eq!(observer.holders().await, Ok(vec![]));
    assert!(!observer.is_ready(), "this role could not acquire a lock");
    let Diagnosis { problems, .. } = observer.diagnose().await.remove(0);
    assert!(problems[0].contains("fsync") && problems[1].contains("not installed"), "{problems:?}");
    assert_eq!(server.sql("SELECT to_regnamespace('quorumlock')"), "");

    server.sql(POSTGRES_SCHEMA);
    for grant in documented_grants() {
        assert_refused(app(), "privileges").await;
        server.sql(grant);
    }
    let locker = app().connect_lazy().unwrap();
    let guard = locker.try_acquire("a").await.unwrap();
    let waiter = spawn_acquire(&locker, "a");
    until_rows(&server, 1, "quorumlock.waiters").await;
    drop(guard);
    drop(waiter.await.unwrap().unwrap());
    assert_eq!(run_once(&locker).await, Once::Ran(()));
    locker.shutdown().await;
    server.sql("SET ROLE app; SELECT quorumlock.sweep()");

    server.sql("UPDATE quorumlock.settings SET version = 2");
    assert_refused(app(), "upgrade the client").await;
    let lazy = app().connect_lazy().unwrap();
    assert!(lazy.try_acquire("a").await.unwrap_err().to_string().contains("upgrade the client"));
    lazy.shutdown().await;
    assert_eq!(server.sql("TABLE quorumlock.locks"), "");

    server.sql("DROP SCHEMA quorumlock CASCADE; CREATE SCHEMA quorumlock AUTHORIZATION app");
    assert_eq!(run_once(&app().connect().await.unwrap()).await, Once::Ran(()));
}

#[tokio::test]
#[ignore = "slow"]
async fn rotated_password_is_fetched_for_new_connections() {
    let server = Postgres::start();
    server.sql("CREATE USER app SUPERUSER PASSWORD 'hunter/1'");
    server.write("pg_hba.conf", "local all all trust\nhost all all 127.0.0.1/32 md5");
    server.restart();
    assert_refused(builder(&url_as("app:hunter2", &server)), "authentication failed").await;
    assert_refused(builder(&url_as("app", &server)), "password missing").await;
    let url = url_as("app:hunter%2F1", &server);
    assert_refused(builder(&format!("{url}_typo")), "does not exist").await;
    assert!(!format!("{:?}", builder(&url).connect().await.unwrap()).contains("hunter"));

    let password = Arc::new(Mutex::new("hunter/1"));
    let current = Arc::clone(&password);
    let fetch = move |_| {
        std::future::ready(Ok::<_, String>(Credentials::new("app", *current.lock().unwrap())))
    };
    let locker = builder(&server.tcp_url()).credentials(fetch).connect().await.unwrap();
    let guard = locker.acquire("a").await.unwrap();
    server.sql("ALTER USER app PASSWORD 'hunter3'");
    *password.lock().unwrap() = "hunter3";
    server.restart();
    drop(locker.acquire("b").await.unwrap());
    guard.release().await.unwrap();
}

#[tokio::test]
async fn names_are_data() {
    let server =
        Postgres::with_settings(&["standard_conforming_strings=off", "bytea_output=escape"]);
    let incompressible: String =
        (0..32).map(|_| quorumlock::OwnerId::random().to_string()).collect();
    let prefix: String = incompressible.chars().rev().collect();
    let locker =
        builder(&server.url()).key_prefix(prefix).identity("o'\\é").connect().await.unwrap();
    for name in ["'", "\"", "\\", "\\x61", "a\0b", "$$;--", "%", "_", "🔒", &incompressible] {
        let listed = locker
            .once(name, HOUR, async |_| locker.holders_with_prefix(name).await)
            .await
            .unwrap();
        let Once::Ran(listed) = listed else { panic!("{name:?} did not run") };
        assert_eq!((&*listed[0].0, listed[0].1.identity()), (name, "o'\\é"));
        assert_eq!(locker.completions().await.unwrap(), [name]);
        assert_eq!(locker.delete_completion(name).await, Ok(true));
    }
}

#[tokio::test]
async fn warning_at_login_fails_no_call() {
    let server = Postgres::start();
    server.sql("ALTER ROLE quorumlock SET default_text_search_config = 'public.missing'");
    let (_client, mut connection) =
        tokio_postgres::connect(&server.tcp_url(), tokio_postgres::NoTls).await.unwrap();
    let first = timeout(LIMIT, std::future::poll_fn(|cx| connection.poll_message(cx))).await;
    assert!(format!("{first:?}").contains("WARNING"), "{first:?}");
    connect(server.port()).await.try_acquire("a").await.unwrap().release().await.unwrap();
}
