//! `sslmode`, certificate files and `TlsOptions`.

use quorumlock::TlsOptions;
use rcgen::{CertificateParams, DnType, KeyPair};

use super::*;

/// Returns a self-signed certificate and its key.
fn certificate(name: &str) -> (String, String) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

#[tokio::test]
async fn each_sslmode_verifies_what_it_promises() {
    let server = Postgres::start();
    let by_address = |query: &str| builder(&format!("{}?{query}", server.tcp_url()));
    let by_name = |query: &str| by_address(&format!("host=localhost&hostaddr=127.0.0.1&{query}"));
    let ((pem, key), (client_pem, client_key)) = (certificate("localhost"), certificate("mutual"));
    let trusted = TlsOptions::new().ca_pem(&*pem);
    assert_refused(by_name("sslmode=require"), "does not support TLS").await;
    assert_refused(by_name("").tls(trusted.clone()), "does not support TLS").await;
    let beside_socket = format!("{}&hostaddr=127.0.0.1&sslmode=require", server.url());
    assert_refused(builder(&beside_socket), "does not support TLS").await;

    let (ca, other) = (server.write("server.crt", &pem), server.write("client.crt", &client_pem));
    let identity = format!("sslcert={other}&sslkey={}", server.write("client.key", &client_key));
    server.write("server.key", &key);
    server.write("postgresql.auto.conf", "ssl=on\nssl_ca_file='client.crt'");
    server.write("pg_hba.conf", "local all all trust\nhostssl all mutual all cert\nhostssl all app all md5\nhostssl all all all trust");
    server.sql("SET password_encryption = 'scram-sha-256'; CREATE USER mutual SUPERUSER; CREATE USER app SUPERUSER PASSWORD 'hunter2'");
    server.restart();
    for builder in [
        by_address(""),
        by_address("sslmode=require&channel_binding=require&user=app&password=hunter2"),
        by_address(&format!("sslmode=verify-ca&sslrootcert={ca}")),
        by_name(&format!("sslmode=verify-full&sslrootcert={ca}&user=mutual&{identity}")),
        by_name("user=mutual").tls(trusted.clone().client_certificate_pem(client_pem, client_key)),
    ] {
        builder.connect().await.unwrap().try_acquire("a").await.unwrap().release().await.unwrap();
    }
    for (builder, cause) in [
        (by_name("sslmode=disable"), "pg_hba.conf"),
        (by_name("sslmode=disable").tls(trusted.clone()), "sslmode=disable"),
        (by_name("sslmode=verify-full"), "certificate"),
        (by_name("user=mutual"), "certificate"),
        (by_name(&format!("sslmode=verify-ca&sslrootcert={other}")), "UnknownIssuer"),
        (by_name(&format!("sslmode=require&sslrootcert={other}")), "UnknownIssuer"),
        (by_name(&format!("sslrootcert={ca}.missing")), "sslrootcert"),
        (by_address(&format!("sslmode=verify-full&sslrootcert={ca}")), "not valid for name"),
        (by_address("sslmode=require").tls(trusted), "not valid for name"),
    ] {
        assert_refused(builder, cause).await;
    }
}
