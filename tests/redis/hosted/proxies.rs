//! Providers that omit `INFO` fields or restrict commands.

use std::time::Duration;

use quorumlock::{Locker, LockerBuilder, Once, OnceError};

use crate::{
    hosted::{
        common::{SHORT_TIMEOUT, assert_locks_work, single},
        secrets::{assert_no_password, capture_logs, encode, password, render},
    },
    support::{
        Server, eventually,
        provider::{Provider, Quirk},
        timing::LIMIT,
    },
};

const OPTIONAL_INFO_FIELDS: [&str; 9] = [
    "loading",
    "role",
    "redis_version",
    "cluster_enabled",
    "maxmemory_policy",
    "evicted_keys",
    "connected_slaves",
    "server_time_usec",
    "master_replid2",
];

/// The error from `connect` or from the first acquisition, if either fails.
async fn first_error(builder: LockerBuilder, timeout: Duration) -> Option<String> {
    match builder.connect_timeout(timeout).wait_timeout(timeout).connect().await {
        Ok(client) => client.acquire_fenced("a").await.err().map(|error| render(&error)),
        Err(error) => Some(render(&error)),
    }
}

async fn run_job(client: &Locker) -> Result<Once<u32>, OnceError<u32, String>> {
    client.once("job", Duration::from_hours(1), async |_| Ok(7)).await
}

async fn assert_locks_waiting_and_once_work(server: &Server, builder: impl Fn() -> LockerBuilder) {
    let first = assert_locks_work(builder()).await;
    let second = assert_locks_work(builder()).await;
    assert_eq!(run_job(&first).await, Ok(Once::Ran(7)));
    assert_eq!(run_job(&second).await, Ok(Once::AlreadyRan));

    let guard = first.acquire("contended").await.unwrap();
    let waiter = tokio::spawn(async move {
        second.acquire("contended").await.unwrap().release().await.unwrap();
    });
    eventually("the waiter to join the queue", LIMIT, || {
        server.keys().iter().any(|key| key.ends_with(":contended") && !key.contains(":lock:"))
    });
    assert!(!waiter.is_finished());
    guard.release().await.unwrap();
    waiter.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_without_each_optional_info_field() {
    for field in OPTIONAL_INFO_FIELDS {
        let server = Server::start();
        let provider = Provider::start(&server, &[Quirk::MissingInfoField(field)]);
        assert_eq!(first_error(single(provider.url()), LIMIT).await, None, "without {field}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_without_all_optional_info_fields() {
    let server = Server::start();
    let provider = Provider::start(&server, &OPTIONAL_INFO_FIELDS.map(Quirk::MissingInfoField));
    assert_locks_waiting_and_once_work(&server, || single(provider.url())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crossslot_error_suggests_a_hash_tag_prefix() {
    let server = Server::start();
    let provider = Provider::start(&server, &[Quirk::CrossSlot]);
    let error = first_error(single(provider.url()), SHORT_TIMEOUT).await.unwrap();
    assert!(error.contains(r#"key_prefix("{quorumlock}:")"#), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn hash_tag_prefix_avoids_crossslot_errors() {
    let server = Server::start();
    let provider = Provider::start(&server, &[Quirk::CrossSlot]);
    assert_locks_waiting_and_once_work(&server, || {
        single(provider.url()).key_prefix("{quorumlock}:")
    })
    .await;
    assert_eq!(provider.rejections(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_script_passes_a_key() {
    let server = Server::start();
    let provider = Provider::start(&server, &[Quirk::ScriptsNeedKeys]);
    assert_locks_waiting_and_once_work(&server, || single(provider.url())).await;
    assert_eq!(provider.rejections(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_through_a_resp2_only_proxy() {
    let server = Server::start();
    let provider = Provider::start(&server, &[Quirk::UnknownCommand("HELLO")]);
    assert_locks_work(single(provider.url())).await;
}

#[cfg(feature = "cli")]
#[tokio::test(flavor = "multi_thread")]
async fn admit_fails_if_a_node_is_too_busy_to_list_its_locks() {
    let server = Server::start();
    assert_locks_work(single(server.url())).await;
    for (quirk, is_skipped) in [(Quirk::UnknownCommand("SCAN"), true), (Quirk::Busy("SCAN"), false)]
    {
        let provider = Provider::start(&server, &[quirk]);
        assert_eq!(single(provider.url()).prepare_admit().await.is_ok(), is_skipped, "{quirk:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn password_echoed_by_a_proxy_is_not_printed() {
    capture_logs();
    let server = Server::start();
    let mut cases = Vec::new();
    for (scheme, query) in [
        ("redis", ""),
        ("redis-cluster", ""),
        ("redis-sentinel", "?sentinelServiceName=m&sentinelPassword=SECRET"),
    ] {
        // The echo replaces line breaks, so searching it for the exact password is not enough.
        for password in [password("", ""), password(" ", "'"), password("\r\n", "\"")] {
            let provider = Provider::start(&server, &["HELLO", "AUTH"].map(Quirk::UnknownCommand));
            let url = format!("{scheme}://app:SECRET@{}{query}", provider.address());
            cases.push((provider, url.replace("SECRET", &encode(&password))));
        }
    }
    futures::future::join_all(cases.iter().map(async |(provider, url)| {
        assert_no_password(&first_error(single(url), SHORT_TIMEOUT).await.unwrap());
        assert!(provider.rejections() > 0, "{url}");
    }))
    .await;
}
