//! TLS on data and discovery connections.

use std::{assert_matches, env, fs, sync::Arc};

use quorumlock::{
    ConnectError, FenceConnection, Locker, LockerBuilder, TlsOptions,
    fred::{
        rustls::{ClientConfig, RootCertStore, crypto::ring},
        types::config::{Config, ServerConfig, TlsConnector},
    },
};
use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tempfile::TempDir;

use crate::{
    hosted::common::{assert_locks_work, builder, connect_error, form_cluster, single},
    support::{
        Server, Twin, eventually,
        process::{free_cluster_port, free_port},
        timing::{LIMIT, assert_meets_deadline},
        twin::say,
    },
};

mod guide {
    include!("../fenced/guide.rs");

    pub(super) async fn withdraw_ten(
        locker: &Locker,
        redis: &FenceConnection,
    ) -> Result<bool, String> {
        pay(locker, redis).await.map_err(|error| format!("{error:?}"))
    }
}

/// A private CA and one certificate that it issued, as PEM files.
struct Pki {
    ca: Certificate,
    directory: TempDir,
}

impl Pki {
    fn for_name(name: &str) -> Self {
        let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, format!("CA for {name}"));
        let ca = params.self_signed(&ca_key).unwrap();
        let leaf = CertificateParams::new([name.to_owned()])
            .unwrap()
            .signed_by(&key, &Issuer::new(params, ca_key))
            .unwrap();
        let pki = Self { ca, directory: tempfile::tempdir().unwrap() };
        fs::write(pki.path("ca"), pki.ca.pem()).unwrap();
        fs::write(pki.path("cert"), leaf.pem()).unwrap();
        fs::write(pki.path("key"), key.serialize_pem()).unwrap();
        pki
    }

    fn path(&self, file: &str) -> String {
        self.directory.path().join(file).display().to_string()
    }

    fn pem(&self, file: &str) -> Vec<u8> {
        fs::read(self.path(file)).unwrap()
    }

    fn trusted(&self) -> TlsOptions {
        TlsOptions::new().ca_pem(self.pem("ca"))
    }

    fn mutual(&self) -> TlsOptions {
        self.trusted().client_certificate_pem(self.pem("cert"), self.pem("key"))
    }

    fn server_settings(&self, port: u16) -> [(&'static str, String); 6] {
        [
            ("tls-port", port.to_string()),
            ("tls-cert-file", self.path("cert")),
            ("tls-key-file", self.path("key")),
            ("tls-ca-cert-file", self.path("ca")),
            ("tls-auth-clients", "no".to_owned()),
            ("tls-replication", "yes".to_owned()),
        ]
    }
}

/// A server with a TLS port for the client, and a plaintext port for inspection.
struct TlsServer {
    server: Server,
    port: u16,
}

impl TlsServer {
    fn start(pki: &Pki, extra: &[&str]) -> Self {
        let port = free_cluster_port();
        let settings =
            pki.server_settings(port).map(|(name, value)| [format!("--{name}"), value]).concat();
        let mut args: Vec<&str> = settings.iter().map(String::as_str).collect();
        args.extend(extra);
        Self { server: Server::with_args(&args), port }
    }

    fn cluster(pki: &Pki, extra: &[&str]) -> Self {
        let node = Self::start(
            pki,
            &[&["--cluster-enabled", "yes", "--tls-cluster", "yes"], extra].concat(),
        );
        form_cluster(&node.server);
        node
    }

    fn sentinel(pki: &Pki, master: &Self) -> Self {
        let port = free_port();
        let settings =
            pki.server_settings(port).map(|(name, value)| format!("{name} {value}\n")).concat();
        let config = format!("{settings}sentinel monitor m 127.0.0.1 {} 1\n", master.port);
        Self { server: Server::sentinel(&config), port }
    }

    fn url(&self) -> String {
        format!("rediss://127.0.0.1:{}", self.port)
    }

    fn cluster_url(&self, host: &str) -> String {
        format!("rediss-cluster://{host}:{}", self.port)
    }

    fn sentinel_url(&self, host: &str) -> String {
        format!("rediss-sentinel://{host}:{}?sentinelServiceName=m", self.port)
    }
}

async fn certificate_error(builder: LockerBuilder) -> String {
    let error = connect_error(builder).await;
    assert_matches!(error, ConnectError::Unfit { .. } | ConnectError::NoQuorum { .. }, "{error}");
    assert!(error.to_string().to_lowercase().contains("certificate"), "{error}");
    error.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_ca_applies_to_every_node() {
    let pki = Pki::for_name("127.0.0.1");
    let nodes = [(); 3].map(|()| TlsServer::start(&pki, &[]));
    assert_locks_work(builder().tls(pki.trusted()).nodes(nodes.iter().map(TlsServer::url))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connector_of_a_fred_config_is_used() {
    let pki = Pki::for_name("127.0.0.1");
    let nodes = [(); 3].map(|()| TlsServer::start(&pki, &[]));
    let mut roots = RootCertStore::empty();
    roots.add(pki.ca.der().clone()).unwrap();
    #[expect(deprecated, reason = "the feature `rustls` only builds ring")]
    let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap();
    let tls = tls.with_root_certificates(roots).with_no_client_auth();
    let configs = nodes.each_ref().map(|node| Config {
        server: ServerConfig::new_centralized("127.0.0.1", node.port),
        tls: Some(TlsConnector::Rustls(Arc::new(tls.clone()).into()).into()),
        ..Config::default()
    });
    assert_locks_work(builder().fred_configs(configs)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn guide_withdraws_over_mutual_tls_with_a_private_ca() {
    let pki = Pki::for_name("localhost");
    let node = TlsServer::cluster(&pki, &["--tls-auth-clients", "yes"]);
    node.server.set_raw("account:7", "100", None);
    let locker = Locker::open("memory://").await.unwrap();
    let redis = FenceConnection::new(&node.cluster_url("localhost")).unwrap().timeout(LIMIT);

    let untrusted = guide::withdraw_ten(&locker, &redis).await.unwrap_err();
    assert!(untrusted.contains("certificate"), "{untrusted}");
    assert_eq!(guide::withdraw_ten(&locker, &redis.tls(pki.mutual()).unwrap()).await, Ok(true));
    assert_eq!(node.server.get("account:7").as_deref(), Some("90"));

    let plaintext = FenceConnection::new(&node.server.url()).unwrap();
    assert!(plaintext.tls(pki.trusted()).unwrap_err().to_string().contains("rediss://"));
}

#[tokio::test(flavor = "multi_thread")]
async fn untrusted_certificate_is_rejected() {
    let pki = Pki::for_name("127.0.0.1");
    let node = TlsServer::start(&pki, &[]);
    let error = certificate_error(single(node.url())).await;
    assert!(error.contains(&format!("127.0.0.1:{}", node.port)), "{error}");
    certificate_error(single(node.url()).tls(Pki::for_name("127.0.0.1").trusted())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_name_is_rejected_unless_verification_is_skipped() {
    let pki = Pki::for_name("unrelated.invalid");
    let node = TlsServer::start(&pki, &[]);
    let cluster = TlsServer::cluster(&pki, &[]);
    for url in [node.url(), cluster.cluster_url("localhost")] {
        certificate_error(single(&url).tls(pki.trusted())).await;
        assert_locks_work(single(&url).tls(TlsOptions::new().danger_skip_verification())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mutual_tls_requires_the_client_certificate() {
    let pki = Pki::for_name("127.0.0.1");
    let node = TlsServer::start(&pki, &["--tls-auth-clients", "yes"]);
    connect_error(single(node.url()).tls(pki.trusted())).await;
    assert_locks_work(single(node.url()).tls(pki.mutual())).await;
    assert_locks_work(single(node.url()).tls(pki.mutual().danger_skip_verification())).await;
}

#[test]
fn private_key_is_not_in_debug_output() {
    let key = "private key material";
    let output = format!("{:?}", TlsOptions::new().client_certificate_pem("chain", key));
    assert!(
        !output.contains(key) && !output.contains(&format!("{:?}", key.as_bytes())),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tls_options_fail_before_connecting() {
    const NOT_DER: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let pki = Pki::for_name("127.0.0.1");
    let server = Server::start();
    for (case, scheme, options) in [
        ("plaintext URL", "redis", pki.trusted()),
        ("plaintext Cluster URL", "redis-cluster", pki.trusted()),
        ("empty CA", "rediss", TlsOptions::new().ca_pem("")),
        ("CA is not PEM", "rediss", TlsOptions::new().ca_pem("ca.pem")),
        ("CA is not DER", "rediss", TlsOptions::new().ca_pem(NOT_DER)),
        ("bad chain", "rediss", pki.trusted().client_certificate_pem("x", pki.pem("key"))),
        ("bad key", "rediss", pki.trusted().client_certificate_pem(pki.pem("cert"), "x")),
    ] {
        let url = format!("{scheme}://{}", server.addr());
        let error = connect_error(single(url).tls(options)).await;
        assert_matches!(error, ConnectError::Config(_), "{case}: {error:?}");
    }
    assert_eq!(server.total_connections(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_url_for_a_plaintext_server_is_diagnosed() {
    let server = Server::start();
    // The attempt must report its own timeout just before `connect` gives up.
    assert_meets_deadline(async || {
        let error = connect_error(single(format!("rediss://{}", server.addr()))).await.to_string();
        assert!(error.contains(&server.addr()), "{error}");
        if error.contains("does not speak TLS") { Ok(()) } else { Err(error) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_url_for_a_tls_server_suggests_rediss() {
    let pki = Pki::for_name("127.0.0.1");
    let node = TlsServer::start(&pki, &[]);
    let error = connect_error(single(node.url().replace("rediss", "redis"))).await;
    assert!(error.to_string().contains("rediss://"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_announcing_ip_addresses_is_verified_against_the_seed_name() {
    let pki = Pki::for_name("localhost");
    let node = TlsServer::cluster(&pki, &["--tls-auth-clients", "yes"]);
    assert_locks_work(single(node.cluster_url("localhost")).tls(pki.mutual())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sentinels_announcing_ip_addresses_are_verified_against_the_seed_name() {
    let pki = Pki::for_name("localhost");
    let master = TlsServer::start(&pki, &[]);
    let sentinels = [(); 3].map(|()| TlsServer::sentinel(&pki, &master));
    for TlsServer { server, .. } in &sentinels {
        eventually("sentinels to discover each other", LIMIT, || {
            server.command(&["SENTINEL", "SENTINELS", "m"]).into_array().len() == 2
        });
    }
    assert_locks_work(single(sentinels[0].sentinel_url("localhost")).tls(pki.trusted())).await;
}

/// A master with a certificate for `master_name`, behind a sentinel with one for `localhost`.
async fn with_discovered_master(master_name: &str, check: impl AsyncFnOnce(LockerBuilder)) {
    let pkis = [master_name, "localhost"].map(Pki::for_name);
    let bundle = pkis.each_ref().map(|pki| pki.pem("ca")).concat();
    fs::write(pkis[1].path("ca"), pkis[0].pem("ca")).unwrap();
    let master = TlsServer::start(&pkis[0], &[]);
    let sentinel = TlsServer::sentinel(&pkis[1], &master);
    check(single(sentinel.sentinel_url("localhost")).tls(TlsOptions::new().ca_pem(bundle))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn discovered_master_may_have_a_certificate_for_its_ip_address() {
    with_discovered_master("127.0.0.1", async |builder| drop(assert_locks_work(builder).await))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn discovered_master_with_an_unrelated_name_is_rejected() {
    with_discovered_master("unrelated.invalid", async |builder| {
        drop(certificate_error(builder).await);
    })
    .await;
}

/// Reruns itself in a child process, because the system roots are selected by the environment.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_an_ip_certificate_is_verified_against_the_system_roots() {
    const NAME: &str =
        "hosted::tls::cluster_with_an_ip_certificate_is_verified_against_the_system_roots";
    const URL: &str = "QUORUMLOCK_TLS_CLUSTER";
    if let Ok(url) = env::var(URL) {
        assert_locks_work(single(url)).await;
        return say("locked");
    }
    let pki = Pki::for_name("127.0.0.1");
    let node = TlsServer::cluster(&pki, &[]);
    let child = Twin::start_with(
        NAME,
        &[(URL, &node.cluster_url("127.0.0.1")), ("SSL_CERT_FILE", &pki.path("ca"))],
    );
    child.says("locked", LIMIT);
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[tokio::test]
async fn second_address_is_verified_against_the_host_name() {
    use crate::hosted::addresses::{DEAD, drop_packets, outcome};

    let pki = Pki::for_name("locks.test");
    let node = TlsServer::start(&pki, &[]);
    let _dead = drop_packets(DEAD, node.port);
    let url = format!("rediss://locks.test:{}", node.port);
    assert_eq!(outcome(&url, DEAD, &pki.ca.pem()), "locked");
}

#[tokio::test]
async fn insecure_fragment_is_refused_with_the_name_of_the_option() {
    for url in ["rediss://:pw@127.0.0.1:1/#insecure", "rediss://127.0.0.1:1?protocol=3#insecure"] {
        let error = connect_error(single(url)).await.to_string();
        assert!(error.contains("TlsOptions::danger_skip_verification()"), "{error}");
    }
}

/// Returns the first scheme that `message` recommends.
fn advised_scheme(message: &str) -> &str {
    let (before, _) = message.split_once("://").expect(message);
    before.rsplit(' ').next().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn advice_for_a_cluster_or_a_sentinel_keeps_tls() {
    let pki = Pki::for_name("127.0.0.1");
    let (cluster, master) = (TlsServer::cluster(&pki, &[]), TlsServer::start(&pki, &[]));
    let sentinel = TlsServer::sentinel(&pki, &master);
    let client = |url: String| builder().urls(&url).tls(pki.trusted());

    for (server, database, query) in
        [(&cluster, "", ""), (&cluster, "/12", ""), (&sentinel, "", "?sentinelServiceName=m")]
    {
        let error = client(server.url() + database).connect().await.unwrap_err();
        assert_matches!(error, ConnectError::Unfit { .. }, "{error}");
        let scheme = advised_scheme(&error.to_string()).to_owned();
        assert_locks_work(client(format!("{scheme}://127.0.0.1:{}{query}", server.port))).await;
    }
}

#[tokio::test]
async fn old_client_certificate_names_the_remedy() {
    let pki = Pki::for_name("127.0.0.1");
    let old =
        crate::support::certificates::as_version_1(&String::from_utf8(pki.pem("cert")).unwrap());

    let tls = pki.trusted().client_certificate_pem(old, pki.pem("key"));
    let error = single("rediss://127.0.0.1:1").tls(tls).connect_lazy().unwrap_err().to_string();
    assert!(error.contains("client certificate is X.509 version 1"), "{error}");
}
