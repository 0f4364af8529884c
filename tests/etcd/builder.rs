//! Selecting and configuring etcd through the builder.

use quorumlock::{ConnectError, Locker, LockerBuilder, OptionsError};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn invalid_url_lists_are_rejected_without_their_passwords() {
    for (urls, cause) in [
        ("etcd://u:hunter2@127.0.0.1,redis://:hunter2@127.0.0.1", "mixed"),
        ("redis://:hunter2@127.0.0.1,etcd://u:hunter2@127.0.0.1", "mixed"),
        ("etcd://u:hunter2@127.0.0.1/0", "path"),
        ("etcd://127.0.0.1,127.0.0.2", "its own URL"),
        ("etcd://", "empty host"),
    ] {
        // The runtime is never driven, so nothing can connect.
        let idle = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let result = Locker::builder().urls(urls).runtime(idle.handle().clone()).connect_lazy();
        idle.shutdown_background();
        let text = result.unwrap_err().to_string();
        assert!(text.contains(cause) && !text.contains("hunter2"), "{urls}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn options_are_applied_or_rejected() {
    let etcds = Etcds::start(1);
    let builder = || -> LockerBuilder { Locker::builder().urls(&url_list(&etcds)) };
    for (name, builder) in
        [("serverless", builder().serverless()), ("max_in_flight", builder().max_in_flight(1))]
    {
        let expected: ConnectError = OptionsError::Unsupported { name, backend: "etcd" }.into();
        assert_eq!(builder.connect_lazy().unwrap_err(), expected);
    }
    let locker = builder()
        .existing_fleet()
        .key_prefix("quorumlock/app/")
        .identity("pod-7")
        .connect_lazy()
        .unwrap();
    let _guard = locker.acquire("a/%2F").await.unwrap();
    assert!(
        keys(&mut observer(&etcds).await).await[0].starts_with("quorumlock/app/lock/a%2F%252F/")
    );
    let (name, holder) = locker.holders().await.unwrap().remove(0);
    assert_eq!((&*name, holder.identity()), ("a/%2F", "pod-7"));
}

#[cfg(feature = "rustls")]
#[tokio::test(flavor = "multi_thread")]
async fn etcds_uses_the_ca_and_client_certificate() {
    use quorumlock::TlsOptions;

    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (certificate, key) = (certified.cert.pem(), certified.signing_key.serialize_pem());
    let files = tempfile::tempdir().unwrap();
    let paths = ["cert.pem", "key.pem"].map(|name| files.path().join(name).display().to_string());
    std::fs::write(&paths[0], &certificate).unwrap();
    std::fs::write(&paths[1], &key).unwrap();
    let etcds = Etcds::with_mutual_tls(&paths);
    let builder = |tls: TlsOptions| Locker::builder().urls(&url_list(&etcds)).tls(tls);
    let anonymous = TlsOptions::new().ca_pem(&*certificate);
    let mutual = anonymous.clone().client_certificate_pem(certificate, key);
    let locker = builder(mutual.clone()).connect_timeout(LIMIT).connect().await.unwrap();
    locker.acquire("r").await.unwrap().release().await.unwrap();
    builder(anonymous).connect_timeout(MS(500)).connect().await.unwrap_err();
    builder(mutual).urls(&url_list(&etcds).replace("etcds", "etcd")).connect_lazy().unwrap_err();
}
