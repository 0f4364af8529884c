//! Connection strings, certificates and `pg_hba.conf` rules, compared with `psql`.

use std::{fmt::Write, process::Output};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SigningKey};
use tokio::process::Command;
use x509_cert::der::{Any, Decode, Encode, Tagged, asn1::BitString};

use super::*;

/// The key and parameters of a CA certificate that has only a common name, as `openssl req -x509` creates it.
struct Subject(CertificateParams, KeyPair);

impl Subject {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(params, KeyPair::generate().unwrap())
    }

    fn signed_by(&self, issuer: &Self) -> rcgen::Certificate {
        self.0.signed_by(&self.1, &Issuer::from_params(&issuer.0, &issuer.1)).unwrap()
    }

    /// Returns an X.509 v1 certificate in PEM format, as `openssl x509 -req` creates it before OpenSSL 3.2.
    fn v1(&self, issuer: &Self, server: &Postgres) -> String {
        let mut certificate = Vec::<Any>::from_der(self.signed_by(issuer).der()).unwrap();
        let mut tbs: Vec<Any> = certificate[0].decode_as().unwrap();
        // The version and the extensions.
        tbs.retain(|field| !field.tag().is_context_specific());
        let signature = issuer.1.sign(&tbs.to_der().unwrap()).unwrap();
        certificate[0] = Any::encode_from(&tbs).unwrap();
        certificate[2] = Any::encode_from(&BitString::from_bytes(&signature).unwrap()).unwrap();
        let mut hex = String::new();
        for byte in certificate.to_der().unwrap() {
            write!(hex, "{byte:02x}").unwrap();
        }
        let base64 = server.sql(&format!("SELECT encode(decode('{hex}', 'hex'), 'base64')"));
        format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")
    }
}

fn serve(server: &Postgres, subject: &Subject, chain: &str, settings: &str, rules: &str) {
    server.write("server.crt", chain);
    server.write("server.key", &subject.1.serialize_pem());
    server.write("postgresql.auto.conf", &format!("ssl=on\n{settings}"));
    server.write("pg_hba.conf", &format!("local all all trust\n{rules}"));
    server.restart();
}

fn keywords(server: &Postgres, more: &str) -> String {
    let port = server.port();
    format!("host=localhost hostaddr=127.0.0.1 port={port} dbname=postgres user=quorumlock {more}")
}

/// Asserts that both `psql` and the client connect, or that both are refused.
async fn compare(server: &Postgres, parameters: &str, refusal: Option<&str>) {
    let text = keywords(server, parameters);
    assert_eq!(accepts_psql(server, &text), refusal.is_none(), "psql: {text}");
    if let Some(cause) = refusal {
        return assert_refused(builder(&text), cause).await;
    }
    let locker = builder(&text).connect().await.expect(&text);
    locker.acquire("a").await.unwrap().release().await.unwrap();
}

fn accepts_psql(server: &Postgres, text: &str) -> bool {
    // `\connect` fails a script if the server refuses the connection.
    let script = format!("\\connect -reuse-previous=off \"{text}\"");
    std::panic::catch_unwind(|| server.sql(&script)).is_ok()
}

#[tokio::test]
#[ignore = "slow"]
async fn certificates_from_the_postgres_manual_are_verified_as_by_libpq() {
    let server = Postgres::start();
    let [root, middle, leaf] = ["root", "middle", "localhost"].map(Subject::new);
    let root_pem = root.signed_by(&root).pem();
    let (own, own_v1) = (leaf.signed_by(&leaf).pem(), leaf.v1(&leaf, &server));
    // The same names with other keys.
    let forged = ["root", "localhost"].map(Subject::new).map(|it| it.signed_by(&it).pem());
    let other = server.write("other.crt", &forged.concat());
    let chain = leaf.v1(&middle, &server) + &middle.signed_by(&root).pem();
    for (chain, trusted, settings) in [
        (&own, &own, ""),
        (&own_v1, &own_v1, ""),
        (&leaf.v1(&root, &server), &root_pem, "ssl_max_protocol_version='TLSv1.2'"),
        (&chain, &root_pem, ""),
    ] {
        let ca = server.write("root.crt", trusted);
        serve(&server, &leaf, chain, settings, "hostssl all all all trust");
        for (parameters, refusal) in [
            (String::new(), None),
            ("sslmode=require".to_owned(), None),
            (format!("sslmode=verify-ca sslrootcert={ca} host=other.test"), None),
            (format!("sslmode=verify-full sslrootcert={ca}"), None),
            (format!("sslmode=verify-full sslrootcert={ca} host=other.test"), Some("certificate")),
            (format!("sslmode=require sslrootcert={other}"), Some("certificate")),
        ] {
            compare(&server, &parameters, refusal).await;
        }
    }
}

#[tokio::test]
async fn v1_client_certificate_and_channel_binding_authenticate() {
    let server = Postgres::start();
    let [root, leaf, client] = ["root", "localhost", "quorumlock"].map(Subject::new);
    server.write("root.crt", &root.signed_by(&root).pem());
    let cert = server.write("client.crt", &client.v1(&root, &server));
    let key = server.write("client.key", &client.1.serialize_pem());
    server.sql(
        "SET password_encryption = 'scram-sha-256'; CREATE USER app SUPERUSER PASSWORD 'hunter 2'",
    );
    let rules = "hostssl all app all scram-sha-256\nhostssl all all all cert";
    serve(&server, &leaf, &leaf.v1(&root, &server), "ssl_ca_file='root.crt'", rules);
    compare(&server, "user=app password='hunter 2' channel_binding=require", None).await;
    builder(&keywords(&server, &format!("sslcert={cert} sslkey={key}"))).connect().await.unwrap();
    let wrong = server.write("wrong.key", &root.1.serialize_pem());
    assert_refused(builder(&keywords(&server, &format!("sslcert={cert} sslkey={wrong}"))), "match")
        .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn only_prefer_and_allow_use_whichever_transport_pg_hba_accepts() {
    let (server, leaf) = (Postgres::start(), Subject::new("localhost"));
    for (rule, refused) in [("hostnossl", "require"), ("hostssl", "disable")] {
        serve(
            &server,
            &leaf,
            &leaf.signed_by(&leaf).pem(),
            "",
            &format!("{rule} all all all trust"),
        );
        for mode in ["disable", "allow", "prefer", "require"] {
            let refusal = (mode == refused).then_some("pg_hba.conf");
            compare(&server, &format!("sslmode={mode}"), refusal).await;
        }
    }
}

async fn cli(nodes: &str, variables: &[(&str, &str)], args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorumlock"));
    // The mutant runner selects its mutant through the environment.
    command.env_clear().envs(std::env::vars().filter(|(name, _)| name.starts_with("MUTANT_")));
    command.env("QUORUMLOCK_NODES", nodes).envs(variables.iter().copied());
    let Output { status, stdout, stderr } = command.args(args).output().await.unwrap();
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    assert!(!text.contains("hunter"), "{text}");
    if status.success() { Ok(text) } else { Err(text) }
}

#[tokio::test]
async fn tls_variables_are_honoured() {
    let (server, leaf, other) = (Postgres::start(), Subject::new("localhost"), Subject::new("x"));
    let nodes = keywords(&server, "");
    let status = async |variables: &[(&str, &str)]| cli(&nodes, variables, &["status"]).await;
    assert!(status(&[("PGSSLMODE", "require")]).await.unwrap_err().contains("support TLS"));
    let pem = leaf.signed_by(&leaf).pem();
    serve(&server, &leaf, &pem, "", "host all all all trust");
    let ca = server.write("root.crt", &pem);
    let other = server.write("other.crt", &other.signed_by(&other).pem());
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join(".postgresql")).unwrap();
    std::fs::write(home.path().join(".postgresql/root.crt"), pem).unwrap();
    let full = ("PGSSLMODE", "verify-full");
    status(&[full, ("PGSSLROOTCERT", &ca)]).await.unwrap();
    status(&[full, ("HOME", home.path().to_str().unwrap())]).await.unwrap();
    for (variables, cause) in [
        (&[full][..], "certificate"),
        (&[("PGSSLMODE", "require"), ("PGSSLROOTCERT", &other)], "certificate"),
        (&[("PGSSLMODE", "verify")], "PGSSLMODE"),
        (&[("PGCHANNELBINDING", "require")], "channel binding"),
    ] {
        let error = status(variables).await.unwrap_err();
        assert!(error.contains(cause), "{variables:?}: {error}");
    }
}

/// Returns a server certificate that rustls accepts.
fn modern_leaf() -> Subject {
    let mut leaf = Subject::new("localhost");
    leaf.0.is_ca = IsCa::NoCa;
    leaf.0.subject_alt_names = vec![rcgen::SanType::DnsName("localhost".try_into().unwrap())];
    leaf
}

#[tokio::test]
#[ignore = "slow"]
async fn roots_from_the_environment_are_not_used_without_their_revocation_list() {
    let (server, root, leaf) = (Postgres::start(), Subject::new("root"), modern_leaf());
    serve(&server, &leaf, &leaf.signed_by(&root).pem(), "", "hostssl all all all trust");
    let (ca, crl) =
        (server.write("root.crt", &root.signed_by(&root).pem()), server.write("crl", ""));
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().join(".postgresql");
    std::fs::create_dir(&files).unwrap();
    std::fs::copy(&ca, files.join("root.crt")).unwrap();
    std::fs::write(files.join("root.crl"), "").unwrap();
    let (home, roots) = (directory.path().to_str().unwrap(), ("PGSSLROOTCERT", &*ca));
    let status = async |more: &str, variables: &[(&str, &str)]| {
        cli(&keywords(&server, more), variables, &["status"]).await
    };
    let explicit = format!("sslmode=verify-full sslrootcert={ca}");
    for variables in [
        &[("HOME", home)][..],
        &[roots, ("HOME", home)],
        &[roots, ("PGSSLCRL", &crl)],
        &[roots, ("PGSSLCRLDIR", home)],
    ] {
        let error = status("sslmode=verify-full", variables).await.unwrap_err();
        assert!(error.contains("revocation list"), "{variables:?}: {error}");
        status("sslmode=require", variables).await.unwrap();
        status(&explicit, variables).await.unwrap();
    }
    status("sslmode=verify-full", &[roots, ("PGSSLCRL", &format!("{crl}.missing"))]).await.unwrap();
    serve(&server, &leaf, &leaf.v1(&root, &server), "", "hostssl all all all trust");
    assert!(status(&explicit, &[("HOME", home)]).await.unwrap_err().contains("revocation list"));
}

#[tokio::test]
async fn restrictions_of_a_root_from_the_environment_apply() {
    let (server, middle, leaf) = (Postgres::start(), Subject::new("middle"), modern_leaf());
    let mut root = Subject::new("root");
    serve(&server, &leaf, &leaf.signed_by(&middle).pem(), "", "hostssl all all all trust");
    let nodes = keywords(&server, "sslmode=verify-full");
    for (name, year, is_valid) in
        [("localhost", 3001, true), ("other.test", 3001, false), ("localhost", 2001, false)]
    {
        root.0.not_after = rcgen::date_time_ymd(year, 1, 1);
        root.0.name_constraints = Some(rcgen::NameConstraints {
            permitted_subtrees: vec![rcgen::GeneralSubtree::DnsName(name.to_owned())],
            excluded_subtrees: Vec::new(),
        });
        let bundle = middle.signed_by(&root).pem() + &root.signed_by(&root).pem();
        let ca = server.write("root.crt", &bundle);
        let result = cli(&nodes, &[("PGSSLROOTCERT", &ca)], &["status"]).await;
        assert_eq!(result.is_ok(), is_valid, "{name} until {year}: {result:?}");
    }
}

#[tokio::test]
async fn unusable_variables_and_plaintext_fallback_log_warnings() {
    let (server, leaf) = (Postgres::start(), modern_leaf());
    let pem = leaf.signed_by(&leaf).pem();
    serve(&server, &leaf, &pem, "", "host all all all trust");
    let (nodes, cert) = (keywords(&server, ""), server.write("client.crt", &pem));
    let key = leaf.1.serialize_pem().replace("PRIVATE", "ENCRYPTED PRIVATE");
    for key in [server.write("client.key", &key), format!("{cert}.missing")] {
        let variables = [("PGSSLCERT", &*cert), ("PGSSLKEY", &key)];
        let log = cli(&nodes, &variables, &["status", "-v"]).await.unwrap();
        assert!(log.contains("PGSSLCERT is ignored") && !log.contains("without TLS"), "{log}");
    }
    let config = server.write("cli.toml", &format!("[tls]\nca_file = '{cert}'"));
    let minimum = [("PGSSLMINPROTOCOLVERSION", "TLSv1.3")];
    let log = cli(&nodes, &minimum, &["status", "-v", "--config", &config]).await.unwrap();
    assert!(log.contains("PGSSLMINPROTOCOLVERSION is ignored"), "{log}");
    serve(&server, &leaf, &pem, "ssl_max_protocol_version='TLSv1.2'", "host all all all trust");
    let log = cli(&nodes, &minimum, &["status", "-v"]).await.unwrap();
    assert!(log.contains("connected without TLS"), "{log}");
}

#[tokio::test]
async fn misplaced_password_is_not_echoed() {
    let server = Postgres::start();
    let user = format!("u%3A{}", "hunter2".repeat(10));
    let url = format!("postgres://{user}@127.0.0.1:{}/postgres", server.port());
    assert!(cli(&url, &[], &["who", "-v"]).await.unwrap_err().contains("\"u:...\""));
    let nodes = format!("host=127.0.0.1 port={}", server.port());
    for stray in ["password=hunter2", "user=u;Pwd=hunter2", "postgres://u:hunter2@127.0.0.1"] {
        for args in [["--nodes", &nodes, stray, "status"], ["status", "--nodes", &nodes, stray]] {
            assert!(cli("", &[], &args).await.unwrap_err().contains("...'"));
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn command_accepts_each_form_from_each_source() {
    let (server, locker) = start().await;
    let _guard = locker.acquire("backup").await.unwrap();
    let (port, password) = (server.port(), r"hunter, a://b '\");
    let config = |nodes: &str| {
        let file = server.write("password", password);
        server.write(
            "cli.toml",
            &format!("nodes = ['{nodes}']\nusername = 'app'\npassword_file = '{file}'"),
        )
    };
    server.sql(&format!("CREATE USER app SUPERUSER PASSWORD $${password}$$"));
    server
        .write("pg_hba.conf", "local all all trust\nhost all app all md5\nhost all all all trust");
    server.sql("SELECT pg_reload_conf()");
    let bare = format!("host=127.0.0.1,127.0.0.1 port={port} dbname=postgres");
    eventually_async("the new rules", LIMIT, || {
        !accepts_psql(&server, &format!("{bare} user=app password=x"))
    })
    .await;
    let full = format!(r"{bare} user=app password='hunter, a://b \'\\'");
    assert!(cli(&full, &[], &["who"]).await.unwrap().contains("backup"));
    cli("", &[], &["who", "--nodes", &full]).await.unwrap();
    for nodes in [
        bare.clone(),
        format!("jdbc:postgresql://127.0.0.1:{port}/postgres?ApplicationName=a&ssl=false"),
        format!("postgresql+psycopg_async://127.0.0.1:{port}/postgres?pool=5&keepalives_count=3"),
    ] {
        cli("", &[], &["who", "--config", &config(&nodes)]).await.unwrap();
    }
    for tail in ["password=hunter2", "password=a hunter2", "password=hunter2 sslcrl=a"] {
        cli(&format!("{bare} user=app {tail}"), &[], &["who", "--verbose"]).await.unwrap_err();
    }

    let config = config(&bare);
    for (wrong, is_named) in [(format!("{password} \n"), true), ("hunter2\n".to_owned(), false)] {
        server.write("password", &wrong);
        let error = cli("", &[], &["who", "--config", &config]).await.unwrap_err();
        assert_eq!(error.contains("whitespace"), is_named, "{error}");
    }
}

#[tokio::test]
async fn require_verifies_against_the_default_root_file_and_no_verify_does_not() {
    let (server, leaf, other) = (Postgres::start(), Subject::new("localhost"), Subject::new("x"));
    let (own, other) = (leaf.signed_by(&leaf).pem(), other.signed_by(&other).pem());
    serve(&server, &leaf, &own, "", "hostssl all all all trust");
    let directory = tempfile::tempdir().unwrap();
    let roots = directory.path().join(".postgresql/root.crt");
    std::fs::create_dir(roots.parent().unwrap()).unwrap();
    let home = ("HOME", directory.path().to_str().unwrap());
    let missing = ("PGSSLROOTCERT", "missing");
    let named = ("PGSSLROOTCERT", roots.to_str().unwrap());

    for (content, parameters, variables, refusal) in [
        (&*own, "sslmode=require host=other.test", &[home][..], None),
        (&other, "sslmode=require", &[home], Some("certificate")),
        (&other, "", &[home, ("PGSSLMODE", "require")], Some("certificate")),
        ("junk", "sslmode=require", &[home], Some("CA bundle")),
        (&other, "sslmode=require", &[home, missing], None),
        (&other, "sslmode=no-verify", &[home], None),
        (&other, "sslmode=no-verify ssl=true", &[named], None),
        (&other, "sslmode=prefer", &[home], None),
    ] {
        std::fs::write(&roots, content).unwrap();
        let error = cli(&keywords(&server, parameters), variables, &["status"]).await.err();
        let case = format!("{parameters} with {variables:?}: {error:?}");
        assert_eq!(error.is_some(), refusal.is_some(), "{case}");
        assert!(error.unwrap_or_default().contains(refusal.unwrap_or_default()), "{case}");
    }
}
