//! Certificate files that are replaced while a client runs.

use std::{fs, process::Command};

use quorumlock::{Locker, LockerBuilder, TlsOptions};

use crate::{
    hosted::common::{connect_error, lock_and_release},
    logs::Logs,
    support::{
        Server,
        certificates::Certificates,
        client::{builder, start_fleet_with},
        eventually,
        process::free_port,
        timing::{LIMIT, SECOND},
    },
};

fn options(files: &Certificates) -> TlsOptions {
    TlsOptions::new()
        .ca_file(files.path("ca"))
        .client_certificate_files(files.path("cert"), files.path("key"))
}

/// Starts a server that requires a client certificate, and returns its TLS URL.
fn redis(files: &Certificates) -> (Server, String) {
    let port = free_port().to_string();
    let [ca, cert, key] = ["ca", "cert", "key"].map(|name| files.path(name));
    let settings = [
        ["--tls-port", &port],
        ["--tls-ca-cert-file", &ca],
        ["--tls-cert-file", &cert],
        ["--tls-key-file", &key],
    ];
    (Server::with_args(settings.as_flattened()), format!("rediss://127.0.0.1:{port}"))
}

fn client(url: &str, files: &Certificates) -> LockerBuilder {
    builder().urls(url).tls(options(files))
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_client_follows_its_files() {
    let files = Certificates::generate();
    let (server, url) = redis(&files);
    // The holder restores its key during the quarantine, which `new_fleet` would skip.
    let client = || Locker::builder().urls(&url).tls(options(&files));
    start_fleet_with(client());
    files.assert_client_follows(client(), || server.restart()).await;
}

#[cfg(feature = "etcd")]
#[tokio::test(flavor = "multi_thread")]
async fn etcd_client_follows_its_files() {
    let files = Certificates::generate();
    let etcds = crate::support::etcd::Etcds::with_client_ca(
        &["cert", "key"].map(|name| files.path(name)),
        &files.path("ca"),
    );
    let url = format!("etcds://127.0.0.1:{}", etcds.port(0));
    let reload = || {
        etcds.kill(0);
        etcds.restart(0);
    };
    files.assert_client_follows(Locker::builder().urls(&url).tls(options(&files)), reload).await;
}

#[cfg(feature = "etcd")]
#[tokio::test]
#[ignore = "slow"]
async fn etcd_client_closes_a_stalled_handshake() {
    use tokio::{io::AsyncReadExt, net::TcpListener, time::timeout};

    let files = Certificates::generate();
    let member = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("etcds://{}", member.local_addr().unwrap());
    let locker = Locker::builder().urls(&url).tls(options(&files)).connect_lazy().unwrap();

    let closed = async {
        let (mut connection, _) = member.accept().await.unwrap();
        connection.read_to_end(&mut Vec::new()).await.ok();
    };
    let retrying = async {
        loop {
            locker.acquire("orders").await.unwrap_err();
        }
    };
    tokio::select! {
        closed = timeout(LIMIT, closed) => closed.unwrap(),
        () = retrying => {}
    }
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread")]
async fn postgres_client_follows_its_files() {
    let files = Certificates::generate();
    let server = crate::support::postgres::Postgres::start();
    let reload = || {
        server.write("server.crt", &files.read("cert"));
        server.write("server.key", &files.read("key"));
        server.write("ca.crt", &files.read("ca"));
        server.write("postgresql.auto.conf", "ssl=on\nssl_ca_file='ca.crt'");
        server.write("pg_hba.conf", "local all all trust\nhostssl all all all cert");
        server.restart();
    };
    reload();

    let url = server.tcp_url();
    let [ca, cert, key] = ["ca", "cert", "key"].map(|name| files.path(name));
    let with_paths =
        format!("{url}?sslmode=verify-full&sslrootcert={ca}&sslcert={cert}&sslkey={key}");
    for client in
        [Locker::builder().urls(&with_paths), Locker::builder().urls(&url).tls(options(&files))]
    {
        files.assert_client_follows(client.new_fleet(), reload).await;
    }

    #[cfg(feature = "sqlx")]
    {
        let settings: sqlx::postgres::PgConnectOptions = with_paths.parse().unwrap();
        let bundle = format!("# Issuer: CA\n{}", files.read("ca"));
        let pool = sqlx::PgPool::connect_lazy_with(settings.ssl_root_cert_from_pem(bundle.into()));
        Locker::builder().settings_of(&pool).connect_timeout(LIMIT).connect().await.unwrap();
    }
}

#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn mysql_client_follows_its_files() {
    let files = Certificates::generate();
    let [ca, cert, key] = ["ca", "cert", "key"].map(|name| files.path(name));
    let settings =
        [format!("--ssl-ca={ca}"), format!("--ssl-cert={cert}"), format!("--ssl-key={key}")];
    let server = crate::support::mysql::MySql::with_args(&settings.each_ref().map(String::as_str));
    let url = format!("{}?ssl-ca={ca}&ssl-cert={cert}&ssl-key={key}", server.url());
    files
        .assert_client_follows(Locker::builder().urls(&url).new_fleet(), || server.restart())
        .await;
}

#[cfg(feature = "cli")]
#[test]
#[ignore = "slow"]
fn cli_follows_its_files() {
    let files = Certificates::generate();
    let (server, url) = redis(&files);
    let config = "new_fleet = true\n[tls]\nca_file = 'ca'\ncert_file = 'cert'\nkey_file = 'key'";
    files.write("config", config);

    let mut command =
        crate::support::process::mortal_command(env!("CARGO_BIN_EXE_quorumlock").into());
    command.args([
        "--nodes",
        &url,
        "--config",
        &files.path("config"),
        "lead",
        "job",
        "sleep",
        "600",
    ]);
    let mut cli = crate::support::process::spawn(command);
    eventually("the lock", LIMIT, || server.exists("quorumlock:lock:job"));
    files.replace();
    server.restart();
    eventually("the lock on the new server", 2 * LIMIT, || server.exists("quorumlock:lock:job"));
    cli.kill().and_then(|()| cli.wait()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unusable_files_warn_once_and_keep_the_previous_ones() {
    let files = Certificates::generate();
    let (server, url) = redis(&files);
    let logs = Logs::default();
    let _logging = logs.capture_warnings();
    let locker = client(&url, &files).connect().await.unwrap();
    let warnings = || logs.messages().iter().filter(|line| line.contains("TLS files")).count();

    let breakages: [&dyn Fn(); 3] = [
        &|| files.write("key", &Certificates::generate().read("key")),
        &|| fs::remove_file(files.path("key")).unwrap(),
        &|| assert!(Command::new("mkfifo").arg(files.path("key")).status().unwrap().success()),
    ];
    for breakage in breakages {
        breakage();
        // The files are reread at least once in this time.
        tokio::time::sleep(3 * SECOND).await;
        eventually("the warning", LIMIT, || warnings() == 1);
        crate::hosted::common::kill_connections(&server);
        lock_and_release(&locker).await;
    }

    // The client still follows the files, and the server now has another CA.
    files.replace();
    server.restart();
    lock_and_release(&locker).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_file_fails_the_first_connection() {
    let files = Certificates::generate();
    fs::remove_file(files.path("ca")).unwrap();
    let error = connect_error(client(&format!("rediss://127.0.0.1:{}", free_port()), &files)).await;
    assert!(error.to_string().contains("cannot read the file in ca_file"), "{error}");
}
