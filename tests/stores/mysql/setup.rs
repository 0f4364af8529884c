//! Installation, privileges, URLs and TLS.

use std::{assert_matches, fs};

use quorumlock::{
    ConnectError, Locker,
    store::{MySqlStore, Probe, Store},
};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use sqlx::{Executor, mysql::MySqlPoolOptions};

use super::open_new;
use crate::{sql, support::mysql::MySql};

async fn refusal(url: &str) -> String {
    let error = Locker::open(url).await.unwrap_err();
    assert_matches!(error, ConnectError::Unfit { .. }, "{error}");
    error.to_string()
}

/// Creates a user with these privileges on `app`, and returns its URL.
fn user(server: &MySql, name: &str, privileges: &str) -> String {
    let account = format!("'{name}'@'127.0.0.1'");
    server.sql(&format!(
        "CREATE USER {account} IDENTIFIED BY 'p@ss'; GRANT {privileges} ON app.* TO {account}"
    ));
    server.url().replace("root", &format!("{name}:p%40ss"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_clients_create_the_tables_together() {
    let server = MySql::start();
    for _ in 0..5 {
        sql::ten_clients_start_together(&server.url()).await;
        server.sql("DROP TABLE quorumlock_entries, quorumlock_state");
    }
}

#[tokio::test]
async fn each_missing_privilege_is_named_and_changes_nothing() {
    let server = MySql::start();
    let all = ["SELECT", "INSERT", "UPDATE", "DELETE", "CREATE"];
    let mut url = String::new();
    for missing in all {
        let others: Vec<&str> = all.into_iter().filter(|privilege| *privilege != missing).collect();
        url = user(&server, &format!("no_{missing}"), &others.join(","));
        let error = refusal(&url).await;
        assert!(
            error.contains(&format!("{missing} command denied")) && !error.contains("p@ss"),
            "{error}"
        );
        let inspector = Locker::builder().urls(&url).inspect_only().connect().await;
        assert!(!inspector.is_ok_and(|inspector| inspector.is_ready()), "without {missing}");
        assert_eq!(server.sql("SHOW TABLES"), "", "without {missing}");
    }
    let inspector = Locker::builder().urls(&server.url()).inspect_only().connect().await.unwrap();
    assert!(inspector.is_ready() && inspector.holders().await == Ok(vec![]));
    assert_eq!(server.sql("SHOW TABLES"), "");

    server.sql(MySqlStore::SCHEMA);
    let _guard = open_new(&url).await.try_acquire("x").await.unwrap();
    let reader = Locker::builder().urls(&user(&server, "reader", "SELECT")).inspect_only();
    assert!(reader.connect().await.unwrap().holder("x").await.unwrap().is_some());
}

#[tokio::test]
async fn unsafe_settings_are_refused() {
    let server =
        MySql::with_args(&["--log-bin=binlog", "--server-id=1", "--binlog-format=STATEMENT"]);
    assert!(refusal(&server.url()).await.contains("binlog_format"));
    assert!(refusal(&server.url().replace("/app", "/other")).await.contains("Unknown database"));
    assert!(refusal(&server.url().replace("root", "root:wrong")).await.contains("Access denied"));

    server.sql("SET GLOBAL binlog_format = 'ROW'");
    let options = MySqlPoolOptions::new().after_connect(|connection, _| {
        Box::pin(async { connection.execute("SET autocommit = 0").await.map(drop) })
    });
    let store = MySqlStore::from_pool(options.connect(&server.url()).await.unwrap());
    assert!(
        Locker::builder()
            .store(store)
            .connect()
            .await
            .unwrap_err()
            .to_string()
            .contains("autocommit")
    );
    assert_eq!(server.sql("SHOW TABLES"), "");

    server.sql("SET GLOBAL autocommit = 0, GLOBAL innodb_flush_log_at_trx_commit = 2");
    let locker = open_new(&server.url()).await;
    let _guard = locker.acquire("x").await.unwrap();
    assert_eq!(server.sql("SELECT COUNT(holder) FROM quorumlock_entries"), "1");
    assert!(locker.diagnose().await[0].warnings.concat().contains("can lose job records"));
    locker.shutdown().await;
}

#[tokio::test]
async fn invalid_urls_are_refused_without_their_password() {
    for rest in [
        "h",
        "h/app?ssl=true",
        "h/app?ssl-mode=maybe",
        "h/app?allow-replica=1",
        "a,b/app",
        "h:port/app",
    ] {
        let error = Locker::open(&format!("mysql://u:secret@{rest}")).await.unwrap_err();
        assert!(
            matches!(error, ConnectError::Config(_)) && !error.to_string().contains("secret"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn tls_verifies_the_server() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, pem: String| {
        fs::write(directory.path().join(name), pem).unwrap();
        directory.path().join(name).display().to_string()
    };
    let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "CA");
    let ca = write("ca", params.self_signed(&ca_key).unwrap().pem());
    let leaf = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let cert = write("cert", leaf.signed_by(&key, &Issuer::new(params, ca_key)).unwrap().pem());
    let (cert, key) =
        (format!("--ssl-cert={cert}"), format!("--ssl-key={}", write("key", key.serialize_pem())));
    let server = MySql::with_args(&[&cert, &key, "--require-secure-transport=ON"]);

    let url = format!("{}?ssl-mode=VERIFY_IDENTITY", server.url());
    for url in [format!("{url}&ssl-ca={ca}"), server.url()] {
        open_new(&url).await.try_acquire("x").await.unwrap().release().await.unwrap();
    }
    let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap().cert.pem();
    for url in [url, format!("{}?ssl-ca={}", server.url(), write("other", other))] {
        assert!(refusal(&url).await.contains("certificate"));
    }
    let other_name = server.url().replace("127.0.0.1", "localhost");
    assert!(
        refusal(&format!("{other_name}?ssl-mode=VERIFY_CA&ssl-ca={ca}")).await.contains("name")
    );
    refusal(&format!("{}?ssl-mode=DISABLED", server.url())).await;
}

#[tokio::test]
async fn running_client_recovers_once_it_may_create_the_tables() {
    let server = MySql::start();
    let url = user(&server, "late", "SELECT, INSERT, UPDATE, DELETE");
    let locker = Locker::builder().urls(&url).new_fleet().connect_lazy().unwrap();
    let error = locker.try_acquire("x").await.unwrap_err();
    assert!(error.to_string().contains("CREATE command denied"), "{error}");

    server.sql("GRANT CREATE ON app.* TO 'late'@'127.0.0.1'");
    locker.acquire("x").await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn user_that_cannot_see_a_table_starts_no_quarantine() {
    let server = MySql::start();
    let other = open_new(&server.url()).await;
    let grants = ["entries", "state"].map(|table| {
        format!("GRANT SELECT, INSERT, UPDATE, DELETE ON quorumlock_{table} TO idle@'127.0.0.1';")
    });
    server.sql(&format!("CREATE USER idle@'127.0.0.1'; {}", grants.concat()));
    // Only probes run, because any other call would find the denial first.
    let idle = MySqlStore::open(&server.url().replace("root", "idle").parse().unwrap());
    idle.probe(&Probe::default()).await.unwrap();

    server.sql("REVOKE ALL ON quorumlock_entries FROM idle@'127.0.0.1'");
    let error = idle.probe(&Probe::default()).await.unwrap_err();
    assert!(error.to_string().contains("denied"), "{error}");
    other.try_acquire("x").await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn login_that_needs_rsa_names_both_remedies_before_and_after_it_fails() {
    if !crate::support::summary::is_available("MySQL instead of MariaDB", !super::is_mariadb()) {
        return;
    }
    let server = super::used(MySql::start());
    server.sql(
        "CREATE USER app@'127.0.0.1' IDENTIFIED BY 'a'; GRANT ALL ON app.* TO app@'127.0.0.1'",
    );
    let diagnose = async |mode: &str| {
        let url = format!("{}?ssl-mode={mode}", server.url().replace("root", "app:a"));
        match Locker::builder().urls(&url).inspect_only().connect().await {
            Ok(locker) => locker.diagnose().await[0].warnings.concat(),
            Err(error) => error.to_string(),
        }
    };

    let uncached = diagnose("DISABLED").await;
    assert!(!diagnose("REQUIRED").await.contains("mysql-rsa"));
    let cached = diagnose("DISABLED").await;
    assert!(
        uncached.contains("not cached") && cached.contains("next restart"),
        "{uncached} {cached}"
    );
    for advice in [uncached, cached] {
        assert!(advice.contains("ssl-mode=REQUIRED") && advice.contains("mysql-rsa"), "{advice}");
    }
}
