//! Services whose `run_id` does not identify a server process.

use std::{assert_matches, time::Instant};

use quorumlock::{ConnectError, Locker};

use crate::{
    hosted::common::{
        TTL, assert_locks_work, builder, connect_error, form_cluster, kill_connections,
        lock_and_release, run, single,
    },
    support::{
        Server, eventually,
        provider::{Provider, Quirk},
        timing::LIMIT,
    },
};

const ZERO_RUN_ID: Quirk = Quirk::ConstantInfoField("run_id", "0");
const UNUSABLE_RUN_IDS: [Quirk; 3] = [
    ZERO_RUN_ID,
    Quirk::ConstantInfoField("run_id", "0000000000000000000000000000000000000000"),
    Quirk::MissingInfoField("run_id"),
];

async fn assert_opt_in_required(server: &Server, url: &str) {
    let error = connect_error(single(url)).await;
    assert_matches!(error, ConnectError::Unfit { .. });
    assert!(error.to_string().contains("serverless()"), "{error}");
    assert_eq!(server.info("persistence")["rdb_changes_since_last_save"], "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_run_id_is_refused_before_any_write() {
    let server = Server::start();
    for quirk in UNUSABLE_RUN_IDS {
        let provider = Provider::start(&server, &[quirk]);
        assert_opt_in_required(&server, &provider.url()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn opt_in_grants_exclusive_locks_with_increasing_tokens() {
    futures::future::join_all(UNUSABLE_RUN_IDS.map(async |quirk: Quirk| {
        let server = Server::start();
        let provider = Provider::start(&server, &[quirk]);
        let first = assert_locks_work(single(provider.url()).serverless()).await;
        let second = assert_locks_work(single(provider.url()).serverless()).await;
        assert!(lock_and_release(&second).await < lock_and_release(&first).await);
        let guard = first.acquire("a").await.unwrap();
        second.try_acquire("a").await.unwrap_err();
        guard.release().await.unwrap();
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_lock_waits_one_ttl_even_with_new_fleet() {
    let server = Server::start();
    let provider = Provider::start(&server, &[ZERO_RUN_ID]);
    let started = Instant::now();
    let client = single(provider.url()).serverless().new_fleet().connect().await.unwrap();
    let _guard = client.acquire("a").await.unwrap();
    assert!(started.elapsed() >= TTL, "{:?}", started.elapsed());
}

async fn reconnect(server: &Server, provider: &Provider, client: &Locker) {
    let token = lock_and_release(client).await;
    let connections = provider.connections();
    kill_connections(server);
    eventually("a reconnect", LIMIT, || provider.connections() > connections);
    assert!(lock_and_release(client).await > token);
}

#[tokio::test(flavor = "multi_thread")]
async fn reconnect_skips_client_kill_only_with_the_opt_in() {
    for quirks in [&[][..], &[ZERO_RUN_ID]] {
        let server = Server::start();
        let provider = Provider::start(&server, quirks);
        let client = single(provider.url()).serverless().connect().await.unwrap();
        reconnect(&server, &provider, &client).await;
        assert!(!provider.has_received("CLIENT KILL"));
    }

    let server = Server::start();
    let provider = Provider::start(&server, &[]);
    let client = single(provider.url()).connect().await.unwrap();
    reconnect(&server, &provider, &client).await;
    assert!(provider.has_received("CLIENT KILL"));
}

#[tokio::test(flavor = "multi_thread")]
async fn opt_in_is_rejected_for_a_quorum_and_for_sentinel() {
    let server = Server::start();
    let nodes = [(); 3].map(|()| Provider::start(&server, &[]));
    let sentinel = format!("redis-sentinel://{}?sentinelServiceName=m", nodes[0].address());
    for builder in [builder().nodes(nodes.iter().map(Provider::url)), single(sentinel)] {
        let error = connect_error(builder.serverless()).await;
        assert_matches!(error, ConnectError::Config(_));
    }
    assert!(nodes.iter().all(|node| node.connections() == 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn cluster_endpoint_works_only_with_the_opt_in() {
    let server = Server::with_args(&["--cluster-enabled", "yes"]);
    let provider = Provider::start(&server, &[ZERO_RUN_ID, Quirk::ScriptsNeedKeys]);
    let port = provider.address().port().to_string();
    run(&server, &["CONFIG", "SET", "cluster-announce-port", &port]);
    form_cluster(&server);
    let url = format!("redis-cluster://{}", provider.address());
    assert_opt_in_required(&server, &url).await;
    assert_locks_work(single(url).serverless()).await;
    assert!(provider.has_received("EVAL"), "the client bypassed the proxy");
}
