//! `Etcd::connect_with`, with its `http://` URLs and `ConnectOptions`.

use std::assert_matches;

use quorumlock::etcd::{
    Etcd,
    etcd_client::{ConnectOptions, Permission, PermissionType},
};

use super::*;
use crate::support::Server;

async fn connect_with<U: AsRef<str>>(
    urls: impl IntoIterator<Item = U>,
    options: ConnectOptions,
) -> Result<Locker, ConnectError> {
    Etcd::connect_with(urls, options).await.map(Locker::from)
}

async fn refused(urls: &[&str]) -> ConnectError {
    let began = Instant::now();
    let error = connect_with(urls, ConnectOptions::new()).await.unwrap_err();
    assert!(began.elapsed() < LIMIT, "{error}");
    error
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_urls_are_rejected_without_their_passwords() {
    assert_eq!(refused(&[]).await, ConnectError::NoNodes);
    for (url, cause) in [
        ("", "empty host"),
        ("u:hunter2@h:port", "port"),
        ("redis://:hunter2@h", "scheme is not http"),
        ("http://u:hunter2@", "empty host"),
        ("http://:2379", "empty host"),
        ("http://u:hunter2@h:99999", "port"),
        ("http://u:hunter2@h/path", "path"),
        ("http://h?a=b", "query"),
    ] {
        let text = refused(&[url]).await.to_string();
        assert!(text.contains(cause) && !text.contains("hunter2"), "{url}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unreachable_and_non_etcd_servers_are_named_in_the_error() {
    // Use port 1, because another test could bind an ordinary free port.
    let text = refused(&["http://127.0.0.1:1"]).await.to_string();
    assert!(text.contains("127.0.0.1:1: ") && text.contains("Connection refused"), "{text}");
    let redis = Server::start();
    let error = refused(&[&format!("http://{}", redis.addr())]).await;
    assert!(error.to_string().contains(&redis.addr()), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_credentials_work_and_invalid_ones_fail_fast() {
    let etcds = Etcds::with_args(1, &["--unsafe-no-fsync", "--bcrypt-cost", "4"]);
    let mut root = observer(&etcds).await;
    root.user_add("root", "secret", None).await.unwrap();
    root.user_grant_role("root", "root").await.unwrap();
    root.role_add("locks").await.unwrap();
    let ours = Permission::new(PermissionType::Readwrite, "quorumlock/").with_prefix();
    root.role_grant_permission("locks", ours).await.unwrap();
    for user in ["app", "other"] {
        root.user_add(user, "p@ss:w/rd", None).await.unwrap();
    }
    root.user_grant_role("app", "locks").await.unwrap();
    root.auth_enable().await.unwrap();

    let address = etcds.urls()[0].replace("http://", "");
    let url = |login: &str| format!("http://{login}@{address}");
    let etcd = connect_with([url("app:p%40ss:w%2Frd")], ConnectOptions::new()).await.unwrap();
    etcd.acquire("r").await.unwrap().release().await.unwrap();
    let options = ConnectOptions::new().with_user("app", "p@ss:w/rd");
    let own = connect_with(etcds.urls(), options).await.unwrap();
    own.acquire("r").await.unwrap().release().await.unwrap();
    for (url, cause) in [
        (url("app:wrong"), "authentication failed"),
        (url("other:p%40ss:w%2Frd"), "permission denied"),
        (etcds.urls()[0].clone(), "user name is empty"),
    ] {
        let began = Instant::now();
        let error = refused(&[&url]).await;
        assert_matches!(error, ConnectError::Unfit { .. }, "{error}");
        assert!(began.elapsed() < MS(4_000), "retried until the connect timeout");
        assert!(error.to_string().contains(cause), "{error}");
    }
    // The client's auth token predates this change to the users.
    let options = ConnectOptions::new().with_user("root", "secret");
    let mut root = Client::connect(etcds.urls(), Some(options)).await.unwrap();
    root.user_add("new", "x", None).await.unwrap();
    etcd.acquire("r").await.unwrap().release().await.unwrap();
}

#[cfg(feature = "rustls")]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_member_with_tls_is_trusted_by_its_certificate() {
    use quorumlock::etcd::etcd_client::{Certificate, TlsOptions};

    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let files = tempfile::tempdir().unwrap();
    let [certificate, key] = ["certificate.pem", "key.pem"].map(|name| files.path().join(name));
    std::fs::write(&certificate, certified.cert.pem()).unwrap();
    std::fs::write(&key, certified.signing_key.serialize_pem()).unwrap();
    let tls = [certificate, key].map(|path| path.display().to_string());
    let etcds = Etcds::with_tls(&tls);

    let trusting = TlsOptions::new().ca_certificate(Certificate::from_pem(certified.cert.pem()));
    let options = ConnectOptions::new().with_tls(trusting);
    // The member may still be starting.
    let started = Instant::now();
    let etcd = loop {
        match connect_with(etcds.urls(), options.clone()).await {
            Ok(etcd) => break etcd,
            Err(error) => assert!(started.elapsed() < LIMIT, "{error}"),
        }
    };
    etcd.acquire("r").await.unwrap().release().await.unwrap();
    let error = refused(&[&etcds.urls()[0]]).await.to_string();
    assert!(error.contains("certificate"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn connect_with_refreshes_an_expired_token_once() {
    let args = ["--unsafe-no-fsync", "--bcrypt-cost", "4", "--auth-token-ttl", "2"];
    let etcds = Etcds::with_args(1, &args);
    let etcd = connect_with(etcds.urls(), availability::enable_auth(&etcds).await).await.unwrap();
    // Expiry cannot be polled more often, because every use extends the token.
    while etcds.calls(0, "Authenticate") == 1 {
        sleep(MS(4_000)).await;
        let acquire = async |index: usize| {
            etcd.try_acquire(&index.to_string()).await.unwrap().release().await.unwrap();
        };
        futures::future::join_all((0..10).map(acquire)).await;
    }
    assert_eq!(etcds.calls(0, "Authenticate"), 2);
}
