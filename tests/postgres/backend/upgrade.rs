//! Earlier schema revisions, whose released SQL is in `released/`, and databases with publications.

use quorumlock::{POSTGRES_SCHEMA, POSTGRES_UPGRADE};

use super::*;

const REVISION_1: &str = include_str!("../released/schema-1.sql");
const REVISION_2: &str = include_str!("../released/schema-2.sql");
const REVISION_3: &str = include_str!("../released/schema-3.sql");

fn install_revision_1(server: &Postgres) -> String {
    install(server, REVISION_1)
}

/// Installs a revision as the role `owner`, whose functions are private by default. Returns the URL of `app`.
fn install(server: &Postgres, revision: &str) -> String {
    server.sql("CREATE USER owner; GRANT CREATE ON DATABASE postgres TO owner");
    server.sql(&format!(
        "SET ROLE owner; ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC; {revision}"
    ));
    let url = add_app(server);
    server.sql("GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA quorumlock TO app");
    url
}

fn is_upgraded(server: &Postgres) -> bool {
    server.sql("SELECT count(*) FROM pg_proc WHERE prosrc LIKE '%revision CONSTANT int := 4;%'")
        == "1"
}

#[tokio::test]
async fn only_the_owner_upgrades_revision_1() {
    only_the_owner_upgrades(REVISION_1).await;
}

#[tokio::test]
async fn only_the_owner_upgrades_revision_2() {
    only_the_owner_upgrades(REVISION_2).await;
}

async fn only_the_owner_upgrades(revision: &str) {
    let server = Postgres::start();
    let url = install(&server, revision);
    // The calls of a released client.
    server.sql("SET ROLE app; SELECT quorumlock.quarantine_ms(true)");
    let acquire =
        "SELECT quorumlock.acquire('quorumlock:lock:held', md5('')::uuid, '', 50000, false, NULL)";
    assert!(server.sql(&format!("SET ROLE app; {acquire}")).starts_with("granted"));

    assert_refused(builder(&url), "quorumlock schema --upgrade").await;
    for url in [&url, &url_as("owner", &server)] {
        let observer = builder(url).inspect_only().connect().await.unwrap();
        let problems = observer.diagnose().await.remove(0).problems.join("\n");
        assert!(!observer.is_ready() && problems.contains("outdated"), "{problems}");
    }
    assert!(!is_upgraded(&server));

    // A superuser's client must not leave objects that belong to the superuser.
    let _superuser = builder(&server.tcp_url()).ttl(SECOND).connect().await.unwrap();
    assert!(is_upgraded(&server));
    let owners = "SELECT DISTINCT proowner::regrole FROM pg_proc WHERE pronamespace = 'quorumlock'::regnamespace";
    assert_eq!(server.sql(owners), "owner");
    assert_eq!(server.sql("SELECT quorumlock.length_ms(0) > 10000"), "t", "the held lock counts");

    let app = builder(&url).connect().await.unwrap();
    assert!(app.try_acquire("held").await.unwrap_err().is_contended());
    Postgres::dump(&url, &[]);
}

#[tokio::test]
async fn revision_2_is_upgraded_despite_a_publication_and_keeps_its_tickets() {
    let server = Postgres::start();
    let url = install(&server, REVISION_2);
    server.sql("CREATE PUBLICATION everything FOR ALL TABLES");
    let as_owner = async || builder(&url_as("owner", &server)).connect().await.unwrap();
    let owner = as_owner().await;
    let ticket = owner.acquire("a").await.unwrap().detach(HOUR).await.unwrap();
    owner.shutdown().await;

    // A released script replaces the functions with those of revision 2.
    let released_upgrade = &REVISION_2[REVISION_2.find("-- Revision 2").unwrap()
        ..REVISION_2.rfind("UPDATE quorumlock.admission").unwrap()];
    server.sql(&format!("SET ROLE owner; {released_upgrade}"));
    assert_queue_works(&server, "released functions");
    assert_refused(builder(&url), "two holders").await;

    as_owner().await.shutdown().await;
    drop(builder(&url).connect().await.unwrap().resume(&ticket).await.unwrap());
}

#[tokio::test]
async fn only_readers_need_revision_4() {
    let server = Postgres::start();
    let app = builder(&install(&server, REVISION_3)).connect().await.unwrap();
    let writer = app.acquire_fenced("a").await.unwrap();
    let other = app.acquire("b").await.unwrap();
    app.revoke("b", &app.holder("b").await.unwrap().unwrap()).await.unwrap();
    drop(other);

    let error = app.acquire_shared("c").await.unwrap_err();
    assert!(
        !error.is_retryable() && error.to_string().contains("quorumlock schema --upgrade"),
        "{error}"
    );
    let refused = app.downgrade(writer).await.unwrap_err();
    assert!(refused.to_string().contains("quorumlock schema --upgrade"), "{refused}");
    let diagnosis = app.diagnose().await.remove(0);
    assert!(diagnosis.warnings.concat().contains("too old for readers") && app.is_ready());

    server.sql(&format!("SET ROLE owner; {POSTGRES_UPGRADE}"));
    let _reader = app.downgrade(refused.guard).await.unwrap();
    drop(
        builder(&url_as("app", &server))
            .connect()
            .await
            .unwrap()
            .acquire_shared("a")
            .await
            .unwrap(),
    );
}

#[tokio::test]
async fn blocked_upgrade_of_revision_3_delays_only_readers() {
    let server = Postgres::start();
    install(&server, REVISION_3);
    let dump = server.connect().await;
    dump.batch_execute("BEGIN; TABLE quorumlock.state").await.unwrap();

    let owner = builder(&url_as("owner", &server)).connect().await.unwrap();
    let _writer = owner.acquire("a").await.unwrap();
    assert!(
        owner.try_acquire_shared("b").await.unwrap_err().is_retryable() && !is_upgraded(&server)
    );

    drop(dump);
    drop(owner.acquire_shared("b").await.unwrap());
}

#[tokio::test]
async fn role_that_only_lists_locks_can_list_readers_after_the_upgrade() {
    let server = Postgres::start();
    install(&server, REVISION_3);
    server.sql(
        "CREATE USER viewer; GRANT USAGE ON SCHEMA quorumlock TO viewer;
        GRANT SELECT ON ALL TABLES IN SCHEMA quorumlock TO viewer",
    );
    server.sql(&format!("SET ROLE owner; {POSTGRES_UPGRADE}"));
    assert_eq!(server.sql("SET ROLE viewer; SELECT count(*) FROM quorumlock.readers('a')"), "0");
}

#[tokio::test]
async fn unused_revision_2_is_quarantined() {
    let server = Postgres::start();
    server.sql(REVISION_2);
    let locker = connect_despite_quarantine(Locker::builder().urls(&server.tcp_url())).await;
    assert!(is_quarantined(&locker) && quarantine(&server) > 0);
}

#[tokio::test]
async fn upgrade_keeps_the_full_quarantine_of_revision_1() {
    let server = Postgres::start();
    let url = install_revision_1(&server);
    server.sql("SELECT quorumlock.quarantine_ms(true)");
    server.sql("CHECKPOINT");
    server.crash();
    server.restart();
    assert!(quarantine(&server) > 30);
    for _ in 0..2 {
        server.sql(&format!("SET ROLE owner; {POSTGRES_UPGRADE}"));
        let app = connect_despite_quarantine(builder(&url).ttl(SECOND).max_ttl(SECOND)).await;
        assert!(is_quarantined(&app) && quarantine(&server) > 30);
    }
}

#[tokio::test]
async fn owner_repairs_an_empty_revision_1() {
    let server = Postgres::start();
    install_revision_1(&server);
    server.sql("TRUNCATE quorumlock.settings, quorumlock.marker");
    let owner = connect_despite_quarantine(builder(&url_as("owner", &server))).await;
    assert!(is_quarantined(&owner));
}

#[tokio::test]
async fn half_restored_schema_is_not_upgraded() {
    let server = Postgres::start();
    server
        .sql(&format!("{REVISION_1}; ALTER TABLE quorumlock.records DROP CONSTRAINT records_pkey"));
    let error = builder(&server.tcp_url()).connect_timeout(SECOND).connect().await.unwrap_err();
    assert!(error.to_string().contains("restored completely"), "{error}");
    assert!(!is_upgraded(&server));

    server.sql(&format!("DROP SCHEMA quorumlock CASCADE; {REVISION_2}"));
    let definitions = Postgres::dump(&server.tcp_url(), &["--section", "pre-data"]);
    server.sql(&format!("DROP SCHEMA quorumlock CASCADE; {definitions}"));
    let error = server.connect().await.batch_execute(POSTGRES_UPGRADE).await.unwrap_err();
    assert!(format!("{error:?}").contains("restored completely"), "{error:?}");
}

#[tokio::test]
async fn upgrade_that_a_dump_blocks_is_retried() {
    let server = Postgres::start();
    install_revision_1(&server);
    let dump = server.connect().await;
    dump.batch_execute("BEGIN; TABLE quorumlock.locks").await.unwrap();
    let started = Instant::now();
    let locker = builder(&url_as("owner", &server)).connect_lazy().unwrap();
    let is_blocked = || locker.nodes()[0].state.to_string().contains("cannot upgrade the schema");
    eventually_async("a failed upgrade", LIMIT, is_blocked).await;
    assert!(!is_upgraded(&server) && locker.try_acquire("a").await.unwrap_err().is_retryable());

    drop(dump);
    eventually_async("the upgrade", LIMIT, || is_upgraded(&server)).await;
    assert!(started.elapsed() >= SECOND, "each attempt delays the other clients");
    assert_eq!(run_once(&locker).await, Once::Ran(()));
}

#[tokio::test]
async fn migration_gives_up_during_a_dump_and_keeps_the_callers_lock_timeout() {
    for revision in [REVISION_1, REVISION_2] {
        let server = Postgres::start();
        server.sql(revision);
        let (dump, migration) = (server.connect().await, server.connect().await);
        dump.batch_execute("BEGIN; TABLE quorumlock.locks").await.unwrap();
        if revision == REVISION_2 {
            dump.batch_execute("TABLE quorumlock.state").await.unwrap();
        }
        let result = timeout(LIMIT, migration.batch_execute(POSTGRES_UPGRADE)).await.unwrap();
        assert!(format!("{result:?}").contains("lock timeout") && !is_upgraded(&server));
        dump.batch_execute("COMMIT").await.unwrap();
        let sql = format!("SET lock_timeout = '7s'; {POSTGRES_UPGRADE} SHOW lock_timeout");
        assert!(server.sql(&sql) == "7s" && is_upgraded(&server));
    }
}

#[tokio::test]
async fn schema_works_without_md5() {
    for is_new in [true, false] {
        let server = Postgres::start();
        if is_new {
            server.sql("CREATE USER owner; GRANT CREATE ON DATABASE postgres TO owner");
        } else {
            install(&server, REVISION_2);
            server.sql(&format!("SET ROLE owner; {POSTGRES_UPGRADE}"));
        }
        server.sql("REVOKE EXECUTE ON FUNCTION md5(text), md5(bytea) FROM PUBLIC");
        let locker = builder(&url_as("owner", &server)).connect().await.unwrap();
        let detach = async |name| locker.acquire(name).await.unwrap().detach(HOUR).await.unwrap();
        drop(locker.resume(&detach("a").await).await.unwrap());

        let origin = || server.sql("SET ROLE owner; SELECT epoch FROM quorumlock.origin()");
        let before = origin();
        server.sql("DELETE FROM quorumlock.marker; SELECT quorumlock.catch_up(0)");
        assert_ne!(origin(), before);
    }
}

#[tokio::test]
async fn publications_prevent_automatic_changes() {
    let server = Postgres::start();
    let version: u32 = server.sql("SHOW server_version_num").parse().unwrap();
    let scopes = ["ALL TABLES", "TABLES IN SCHEMA quorumlock"];
    let has_schema_scope =
        crate::support::summary::is_available("PostgreSQL 15", version >= 150_000);
    for scope in scopes.into_iter().take(if has_schema_scope { 2 } else { 1 }) {
        server.sql(&format!("CREATE SCHEMA quorumlock; CREATE PUBLICATION everything FOR {scope}"));
        assert_refused(builder(&server.tcp_url()), "publication everything").await;
        let observer = builder(&server.tcp_url()).inspect_only().connect().await.unwrap();
        let problems = observer.diagnose().await.remove(0).problems.join("\n");
        assert!(!observer.is_ready() && problems.contains("quorumlock schema"), "{problems}");
        server.sql("DROP PUBLICATION everything; DROP SCHEMA quorumlock");
    }
    server.sql(&format!("{REVISION_1}; CREATE PUBLICATION some_tables FOR TABLE quorumlock.locks"));
    assert_refused(builder(&server.tcp_url()), "publication some_tables").await;
    assert!(!is_upgraded(&server));
}

#[tokio::test]
async fn documented_installation_keeps_a_subscriber_replicating() {
    let (publisher, subscriber) =
        (Postgres::with_settings(&["wal_level=logical"]), Postgres::start());
    publisher.sql(
        "CREATE TABLE orders (id int PRIMARY KEY); CREATE PUBLICATION everything FOR ALL TABLES",
    );
    subscriber.sql("CREATE TABLE orders (id int PRIMARY KEY)");
    subscriber.sql(&format!(
        "CREATE SUBSCRIPTION copy CONNECTION '{}' PUBLICATION everything",
        publisher.tcp_url()
    ));
    subscriber.sql(POSTGRES_SCHEMA);
    subscriber.sql("TRUNCATE quorumlock.settings, quorumlock.admission, quorumlock.ttls");
    publisher.sql(POSTGRES_SCHEMA);
    let locker = connect(publisher.port()).await;
    assert_eq!(run_once(&locker).await, Once::Ran(()));
    publisher.sql("SET synchronous_commit = on; INSERT INTO orders VALUES (1)");
    until_rows(&subscriber, 1, "orders").await;

    subscriber.sql("ALTER SUBSCRIPTION copy REFRESH PUBLICATION");
    until_rows(&subscriber, 0, "pg_subscription_rel WHERE srsubstate NOT IN ('r', 's')").await;
    let longest_ttl = "SELECT max(ttl_ms) FROM quorumlock.ttls";
    assert_eq!(subscriber.sql(longest_ttl), publisher.sql(longest_ttl));
    let locker = connect_despite_quarantine(builder(&subscriber.tcp_url())).await;
    assert!(is_quarantined(&locker), "a switch to the subscriber");
}

/// Checks the calls that add to the wait queue, and the order of the waiters.
fn assert_queue_works(server: &Postgres, name: &str) {
    let ahead = |index: u32| {
        let claim = format!("'{name}', md5('{name}{index}')::uuid");
        let reply = server.sql(&format!(
            "SET ROLE app; SELECT quorumlock.acquire({claim}, '', 60000, true, NULL)"
        ));
        server.sql("UPDATE quorumlock.waiters SET expires_at = 'infinity'");
        reply.split(' ').step_by(2).last().unwrap().to_owned()
    };
    assert_eq!([0, 1, 2, 3, 2, 1].map(ahead), ["granted", "0", "1", "2", "1", "0"]);
    server.sql("SET ROLE app; SELECT quorumlock.undo('', md5('')::uuid, md5('')::uuid, 0)");
}

#[test]
fn new_schema_has_no_unlogged_sequence_for_a_promotion_to_corrupt() {
    let server = Postgres::start();
    install(&server, POSTGRES_SCHEMA);
    server.sql("SELECT quorumlock.quarantine_ms(true)");
    assert_eq!(server.sql("SELECT relpersistence FROM pg_class WHERE relkind = 'S'"), "p");
    assert_queue_works(&server, "a");
}

#[tokio::test]
#[ignore = "slow"]
async fn upgrade_repairs_a_queue_with_a_corrupt_sequence() {
    for revision in [REVISION_1, REVISION_2] {
        let server = Postgres::start();
        let url = install(&server, revision);
        server.sql("SELECT quorumlock.quarantine_ms(true)");
        // An early promotion leaves such a page.
        let file = server.sql("SELECT pg_relation_filepath('quorumlock.waiters_ticket_seq')");
        server.shut_down();
        server.write(&file, &"\0".repeat(8_192));
        server.restart();
        let session = server.connect().await;
        session.batch_execute("SELECT nextval('quorumlock.waiters_ticket_seq')").await.unwrap_err();

        for (name, statement) in [("busy", "BEGIN; TABLE quorumlock.waiters"), ("idle", "COMMIT")] {
            session.batch_execute(statement).await.unwrap();
            server.sql(&format!("SET ROLE owner; {POSTGRES_UPGRADE}"));
            assert_queue_works(&server, name);
        }
        Postgres::dump(&url, &[]);
    }
}

#[tokio::test]
async fn running_client_upgrades_a_restored_revision_2() {
    let server = Postgres::start();
    let _locker = connect(server.port()).await;
    server.sql(&format!("DROP SCHEMA quorumlock CASCADE; {REVISION_2}"));
    eventually_async("the upgrade", LIMIT, || is_upgraded(&server)).await;
}

#[tokio::test]
async fn running_client_of_another_role_refuses_a_restored_revision_2() {
    let server = Postgres::start();
    let app = builder(&install(&server, POSTGRES_SCHEMA)).connect().await.unwrap();
    let grants: String = documented_grants().collect();
    server.sql(&format!("DROP SCHEMA quorumlock CASCADE; {REVISION_2} {grants}"));
    eventually_async("the refusal", LIMIT, || {
        app.nodes()[0].state.to_string().contains("outdated")
    })
    .await;
    let error = app.try_acquire("a").await.unwrap_err().to_string();
    assert!(error.contains("outdated"), "{error}");
}
