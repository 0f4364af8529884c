//! TLS in less common setups, through the CLI.

use std::process::{Command, Output};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};

use crate::support::{Server, certificates::Certificates, process::free_port};

const BINARY: &str = env!("CARGO_BIN_EXE_quorumlock");
const MUTUAL: &str = "[tls]\nca_file = 'ca'\ncert_file = 'cert'\nkey_file = 'key'";
const RUN: &[&str] = &["run", "job", "true"];

fn redis(files: &Certificates, extra: &[&str]) -> (Server, u16) {
    let port = free_port();
    let [ca, cert, key] = ["ca", "cert", "key"].map(|name| files.path(name));
    let settings = [
        ["--tls-port", &port.to_string()],
        ["--tls-ca-cert-file", &ca],
        ["--tls-cert-file", &cert],
        ["--tls-key-file", &key],
    ];
    (Server::with_args(&[settings.as_flattened(), extra].concat()), port)
}

/// Runs the CLI with this `[tls]` table, and with the files' CA as the system's only root.
fn cli(files: &Certificates, url: &str, tls: &str, args: &[&str]) -> Output {
    let fleet = if url.starts_with("redis") { "new_fleet = true" } else { "" };
    files.write("config", &format!("{fleet}\n{tls}"));
    let mut command = test_support::cli!("");
    command.args(["--nodes", url, "--config", &files.path("config")]).args(args);
    command.env("SSL_CERT_FILE", files.path("ca")).env_remove("SSL_CERT_DIR").output().unwrap()
}

#[track_caller]
fn assert_succeeds(output: &Output, case: &str) {
    assert!(output.status.success(), "{case}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn server_without_a_session_cache_accepts_further_connections() {
    for protocol in ["TLSv1.2", "TLSv1.3"] {
        let files = Certificates::generate();
        let (_server, port) =
            redis(&files, &["--tls-session-caching", "no", "--tls-protocols", protocol]);
        let url = format!("rediss://127.0.0.1:{port}");
        // The lock is held while the inner command runs.
        let config = files.path("config");
        let who = ["run", "job", BINARY, "--nodes", &url, "--config", &config, "who"];
        assert_succeeds(&cli(&files, &url, MUTUAL, &who), protocol);
    }
}

/// A path above `PATH_MAX` stands for one through a directory that the user cannot enter, which root could.
#[test]
fn relative_files_work_although_their_absolute_paths_do_not() {
    let files = Certificates::generate();
    let (_server, port) = redis(&files, &[]);
    files.write("config", &format!("new_fleet = true\n{MUTUAL}"));
    let script = r#"
        cd "$1" && here=$PWD && name=$(printf %0200d 0)
        for _ in $(seq 25); do mkdir "$name" && cd -P "$name" || exit 99; done
        cp "$here/ca" "$here/cert" "$here/key" "$here/config" .
        exec "$2" --nodes "$3" --config config run job true"#;
    let url = format!("rediss://127.0.0.1:{port}");
    let args = ["-c", script, "bash", &files.path(""), BINARY, &url];
    assert_succeeds(&Command::new("bash").args(args).output().unwrap(), "a deep directory");
}

/// Returns an IPv6 address that leads to `port`.
async fn forward_from_ipv6(port: u16) -> String {
    let listener = TcpListener::bind("[::1]:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            // The server may still be starting.
            let Ok(mut server) = TcpStream::connect(("127.0.0.1", port)).await else { continue };
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    address
}

async fn assert_ipv6_works(files: &Certificates, port: u16, url: &str, tables: &[&str]) {
    if !crate::support::summary::has_ipv6() {
        return;
    }
    let address = forward_from_ipv6(port).await;
    let url = url.replace("ADDRESS", &address);
    for tls in tables {
        assert_succeeds(&cli(files, &url, tls, RUN), &format!("{url} {tls}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_accepts_an_ipv6_address() {
    let files = Certificates::generate();
    let (_server, port) = redis(&files, &["--tls-auth-clients", "no"]);
    assert_ipv6_works(&files, port, "rediss://ADDRESS", &["", MUTUAL]).await;
}

#[cfg(feature = "etcd")]
#[tokio::test(flavor = "multi_thread")]
async fn etcd_accepts_an_ipv6_address() {
    let files = Certificates::generate();
    let etcds =
        crate::support::etcd::Etcds::with_tls(&["cert", "key"].map(|name| files.path(name)));
    assert_ipv6_works(&files, etcds.port(0), "etcds://ADDRESS", &["", MUTUAL]).await;
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread")]
async fn postgres_accepts_an_ipv6_address() {
    let files = Certificates::generate();
    let server = crate::support::postgres::Postgres::start();
    server.write("server.crt", &files.read("cert"));
    server.write("server.key", &files.read("key"));
    server.write("postgresql.auto.conf", "ssl=on");
    server.restart();
    crate::support::client::start_fleet(&server.url());

    let url = server.tcp_url().replace(&format!("127.0.0.1:{}", server.port()), "ADDRESS");
    assert_ipv6_works(&files, server.port(), &url, &[MUTUAL]).await;
    let url = format!("{url}?sslmode=verify-full&sslrootcert={}", files.path("ca"));
    assert_ipv6_works(&files, server.port(), &url, &[""]).await;
}

#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn mysql_accepts_an_ipv6_address() {
    let files = Certificates::generate();
    let [ca, cert, key] = ["ca", "cert", "key"].map(|name| files.path(name));
    let settings = [format!("--ssl-cert={cert}"), format!("--ssl-key={key}")];
    let server = crate::support::mysql::MySql::with_args(&settings.each_ref().map(String::as_str));

    let url = server.url().replace(&format!("127.0.0.1:{}", server.port()), "ADDRESS");
    let url = format!("{url}?ssl-mode=verify_identity&ssl-ca={ca}");
    assert_ipv6_works(&files, server.port(), &url, &[""]).await;
}

#[cfg(all(feature = "etcd", feature = "mysql", feature = "postgres"))]
#[test]
#[ignore = "slow"]
fn unknown_issuer_names_the_option_of_each_backend() {
    use crate::support::{etcd::Etcds, mysql::MySql, postgres::Postgres};

    let (files, untrusted) = (Certificates::generate(), Certificates::generate());
    let [cert, key] = ["cert", "key"].map(|name| untrusted.path(name));
    let (_redis, redis_port) = redis(&untrusted, &["--tls-auth-clients", "no"]);
    let mysql = MySql::with_args(&[&format!("--ssl-cert={cert}"), &format!("--ssl-key={key}")]);
    let etcds = Etcds::with_tls(&[cert, key]);
    let postgres = Postgres::start();
    postgres.write("server.crt", &untrusted.read("cert"));
    postgres.write("server.key", &untrusted.read("key"));
    postgres.write("postgresql.auto.conf", "ssl=on");
    postgres.restart();

    // A CA of the same name would fail with a bad signature instead.
    let other = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
    files.write("ca", &other.cert.pem());
    for (url, option) in [
        (format!("rediss://127.0.0.1:{redis_port}"), "ca_file in the config file"),
        (format!("etcds://127.0.0.1:{}", etcds.port(0)), "ca_file in the config file"),
        (format!("{}?sslmode=verify-full&sslrootcert=system", postgres.tcp_url()), "sslrootcert"),
        (format!("{}?ssl-mode=verify_identity", mysql.url()), "ssl-ca"),
    ] {
        let stderr = String::from_utf8(cli(&files, &url, "", RUN).stderr).unwrap();
        assert!(stderr.contains(&format!("CA with {option}")), "{url}: {stderr}");
    }
}

#[cfg(feature = "mysql")]
#[test]
#[ignore = "slow"]
fn old_client_certificate_for_mysql_names_the_remedy() {
    use crate::support::{certificates::as_version_1, mysql::MySql};

    let files = Certificates::generate();
    files.write("old", &as_version_1(&files.read("cert")));
    let [ca, cert, key, old] = ["ca", "cert", "key", "old"].map(|name| files.path(name));
    let server = MySql::with_args(&[&format!("--ssl-cert={cert}"), &format!("--ssl-key={key}")]);

    let url = format!("{}?ssl-ca={ca}&ssl-cert={old}&ssl-key={key}", server.url());
    let stderr = String::from_utf8(cli(&files, &url, "", RUN).stderr).unwrap();
    assert!(stderr.contains("ssl-cert is X.509 version 1"), "{stderr}");
}

#[cfg(feature = "etcd")]
#[test]
#[ignore = "slow"]
fn plain_url_for_etcd_with_tls_names_the_scheme() {
    let files = Certificates::generate();
    let etcds =
        crate::support::etcd::Etcds::with_tls(&["cert", "key"].map(|name| files.path(name)));

    let output = cli(&files, &format!("etcd://127.0.0.1:{}", etcds.port(0)), "", RUN);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(stderr.contains("use etcds://"), "{stderr}");
    assert_succeeds(
        &cli(&files, &format!("etcds://127.0.0.1:{}", etcds.port(0)), "", RUN),
        "etcds",
    );
}
