//! Transient failures and revoked ACL permissions do not disable a capability permanently.

use std::{assert_matches, time::Duration};

use quorumlock::{
    Locker, NodeFailure,
    internal::{FleetKeys, Inspection, InspectionScope, RedisLink, RedisNode},
};

use crate::support::{
    Proxy, Reply, Server,
    acl::{as_user, set_user, user_url},
    checks::all_vote,
    futures::eventually_async,
};

/// Upper bound for events that are expected to happen.
const TIMEOUT: Duration = Duration::from_secs(20);
const BUSY: &str = "BUSY Redis is busy running a script";
const LOADING: &str = "LOADING Redis is loading the dataset in memory";

/// Makes the next `command` with `args` arguments fail, by replacing it with a script.
fn fail_once(proxy: &Proxy, command: &str, args: usize, error: &str) {
    let header = |words: &[&str]| -> String {
        let array = format!("*{}\r\n", args.saturating_add(words.len()));
        words.iter().fold(array, |text, word| format!("{text}${}\r\n{word}\r\n", word.len()))
    };
    let script = format!("return redis.error_reply('{error}')");
    proxy.rewrite_once(&header(&[command]), &header(&["EVAL", &script, "0"]));
}

fn node(url: &str) -> RedisNode {
    RedisNode::from_url(url, TIMEOUT).unwrap()
}

async fn inspect(link: &RedisLink) -> Result<Inspection, NodeFailure> {
    let scope = InspectionScope { scripts: true, durability: false };
    link.inspect(&FleetKeys::with_prefix("quorumlock:"), scope, TIMEOUT).await
}

/// Whether a new connection subscribes during its first inspection.
async fn subscribes(node: &RedisNode, server: &Server) -> bool {
    server.command(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    let link = node.connect(&[]).await.unwrap();
    inspect(&link).await.unwrap();
    has_subscriber(server)
}

fn has_subscriber(server: &Server) -> bool {
    !server.command(&["PUBSUB", "CHANNELS"]).into_array().is_empty()
}

async fn expire_refusals() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(31)).await;
    tokio::time::resume();
}

/// Servers without and with a password, and their URLs.
fn servers(args: &[&str]) -> [(Server, String); 2] {
    [(&[][..], ""), (&["--requirepass", "pw"][..], ":pw@")].map(|(auth, credentials)| {
        let server = Server::with_args(&[args, auth].concat());
        let url = format!("redis://{credentials}{}", server.addr());
        (server, url)
    })
}

async fn assert_retryable(url: &str) {
    let failure = node(url).connect(&[]).await.unwrap_err();
    assert_matches!(failure, NodeFailure::Unreachable { .. });
}

#[tokio::test]
async fn transient_failure_while_subscribing_does_not_disable_notifications() {
    let server = Server::start();
    let faults: [fn(&Proxy); 3] = [
        |proxy| fail_once(proxy, "SUBSCRIBE", 1, BUSY),
        |proxy| fail_once(proxy, "PING", 1, LOADING),
        |proxy| proxy.rewrite_once("PING", "QUIT"),
    ];
    for fault in faults {
        let proxy = Proxy::start(server.port());
        let node = node(&proxy.url());
        for fault in [faults[0], faults[0], fault] {
            fault(&proxy);
            inspect(&node.connect(&[]).await.unwrap()).await.unwrap_err();
        }
        assert!(subscribes(&node, &server).await);
    }
}

#[tokio::test]
async fn refused_subscribe_is_retried_later_on_a_new_connection_only() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let node = node(&proxy.url());
    fail_once(&proxy, "SUBSCRIBE", 1, "ERR command not supported");
    inspect(&node.connect(&[]).await.unwrap()).await.unwrap_err();
    let link = node.connect(&[]).await.unwrap();
    inspect(&link).await.unwrap();
    expire_refusals().await;
    inspect(&link).await.unwrap();
    assert!(!has_subscriber(&server));
    assert!(subscribes(&node, &server).await);
}

#[tokio::test]
#[ignore = "slow"]
async fn granted_permission_restores_notifications_without_a_reconnect() {
    // Redis 6 lacks `acl_check_cmd`, so the client detects a missing permission only by a refusal.
    if !Server::start().is_at_least(7) {
        return;
    }
    let check = async |revoke: &str, grant: &str| {
        let server = Server::start();
        let locker = as_user(&server, "app", &[revoke]).connect().await.unwrap();
        let held = locker.acquire("held").await.unwrap();
        let connections = server.total_connections();
        set_user(&server, "app", &[grant]);
        eventually_async("a subscription", TIMEOUT, || has_subscriber(&server)).await;
        held.release().await.unwrap();
        assert_eq!(server.total_connections(), connections);
        assert_eq!(server.command(&["ACL", "LOG"]), Reply::Array(Vec::new()));
    };
    tokio::join!(check("-subscribe", "+subscribe"), check("resetchannels", "&quorumlock:*"));
}

#[tokio::test]
async fn connection_opened_during_loading_subscribes_afterwards() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    proxy.rewrite_once("\nloading:0", "\nloading:1");
    let builder = Locker::builder().new_fleet().connect_timeout(TIMEOUT);
    let locker = builder.urls(&proxy.url()).connect().await.unwrap();
    eventually_async("admission", TIMEOUT, || all_vote(&locker)).await;
    assert_eq!(proxy.pending_rewrites(), 0);
    assert!(has_subscriber(&server));
}

#[tokio::test]
async fn resp2_fallback_applies_to_one_connection() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let node = node(&proxy.url());
    proxy.rewrite_once("HELLO 3", "HELLO 9");
    assert!(!subscribes(&node, &server).await);
    assert!(subscribes(&node, &server).await);
}

#[tokio::test]
async fn refused_client_kill_does_not_disable_client_id() {
    let server = Server::start();
    // Redis 6 cannot deny a subcommand.
    if !server.is_at_least(7) {
        return;
    }
    let node = node(&user_url(&server, "app", &["-client|kill"]));
    let stale = node.connect(&[]).await.unwrap();
    assert!(!node.connect(&[stale.id().clone()]).await.unwrap().has_ended_stale());
    assert!(node.connect(&[]).await.unwrap().id().client_id.is_some());
}

#[tokio::test]
async fn refused_command_is_retried_after_the_refusal_expires() {
    let server = Server::start();
    // Redis 6 cannot deny a subcommand.
    if !server.is_at_least(7) {
        return;
    }
    let node = node(&user_url(&server, "app", &["-client|id"]));
    assert_eq!(node.connect(&[]).await.unwrap().id().client_id, None);
    set_user(&server, "app", &["+client|id"]);
    expire_refusals().await;
    assert!(node.connect(&[]).await.unwrap().id().client_id.is_some());
}

#[tokio::test]
async fn transient_error_from_client_id_or_kill_fails_the_connection_attempt() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let node = node(&proxy.url());
    for error in [BUSY, LOADING] {
        // fred sends its own CLIENT ID first.
        fail_once(&proxy, "CLIENT", 1, error);
        fail_once(&proxy, "CLIENT", 1, error);
        assert_retryable(&proxy.url()).await;

        let stale = node.connect(&[]).await.unwrap();
        fail_once(&proxy, "CLIENT", 3, error);
        let failure = node.connect(&[stale.id().clone()]).await.unwrap_err();
        assert_matches!(failure, NodeFailure::Unreachable { .. });
        assert!(node.connect(&[stale.id().clone()]).await.unwrap().has_ended_stale());
    }
}

#[tokio::test]
async fn busy_server_is_retryable() {
    for (server, url) in servers(&["--lua-time-limit", "1"]) {
        let _script = server.send(&["EVAL", "while true do end", "0"]);
        let is_busy = || matches!(server.command(&["PING"]), Reply::Error(_));
        eventually_async("a BUSY reply", TIMEOUT, is_busy).await;
        assert_retryable(&url).await;
        assert_retryable(&format!("{url}/1")).await;
    }
}

#[tokio::test]
async fn server_at_its_client_limit_is_retryable() {
    for (server, url) in servers(&[]) {
        let mut other = server.send(&["CONFIG", "SET", "maxclients", "1"]);
        other.receive().unwrap();
        assert_retryable(&url).await;
        assert_retryable(&format!("{url}/1")).await;
    }
}

#[tokio::test]
async fn connect_succeeds_while_the_server_loads_its_dataset() {
    // Redis 6 lacks `enable-debug-command`.
    if !Server::start().is_at_least(7) {
        return;
    }
    let args = "--enable-debug-command local --rdbcompression no --key-load-delay 5000 \
        --loading-process-events-interval-bytes 1024";
    for (server, url) in servers(&args.split_whitespace().collect::<Vec<&str>>()) {
        server.command(&["DEBUG", "POPULATE", "5000", "other", "1024"]);
        let _reload = server.send(&["DEBUG", "RELOAD"]);
        let is_loading = || server.info("persistence")["loading"] == "1";
        eventually_async("loading", TIMEOUT, is_loading).await;
        let link = node(&url).connect(&[]).await.unwrap();
        assert!(inspect(&link).await.unwrap().is_loading);
    }
}

#[tokio::test]
async fn proxy_that_never_accepts_a_subscription_still_serves_locks() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    (0..1_000).for_each(|_| proxy.rewrite_once("$9\r\nSUBSCRIBE", "$4\r\nQUIT"));
    let builder = Locker::builder().new_fleet().connect_timeout(TIMEOUT);
    let locker = builder.urls(&proxy.url()).connect().await.unwrap();
    drop(locker.acquire("r").await.unwrap());
    assert!(!has_subscriber(&server));
}
