//! The settings of a `FenceConnection`. `tests/redis/failover` has its faults.

use std::{
    assert_matches,
    future::ready,
    sync::{Arc, Mutex},
};

use quorumlock::{
    Credentials, FenceConnection, FencingToken,
    fenced::redis::{Fence, FencedScript, WriteError},
};
use tokio::{
    runtime::Runtime,
    time::{pause, resume},
};

use crate::support::{
    Proxy, Server,
    acl::set_user,
    futures::eventually_async,
    timing::{LIMIT, MS},
};

const TOKEN: FencingToken = FencingToken::new(1);

async fn claim(redis: &FenceConnection) -> Result<(), String> {
    Fence::of("a").claim(redis, TOKEN).await.map_err(|error| format!("{error:?}"))
}

#[test]
fn anything_but_one_redis_url_is_refused() {
    for (url, cause) in [
        ("", "no scheme"),
        ("localhost:6379", "no scheme"),
        ("redis://:hunter2@a,redis://:hunter2@b", "instead of a list"),
        ("postgres://user:hunter2@a/db", "needs a Redis or Valkey URL"),
        ("redis-sentinel://:hunter2@a", "the master's name is missing"),
    ] {
        let error = FenceConnection::new(url).unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("hunter2"), "{url}: {error}");
    }

    let shown = format!("{:?}", FenceConnection::new(" redis://:hunter2@cache\n").unwrap());
    assert!(shown.contains("redis://cache") && !shown.contains("hunter2"), "{shown}");
}

#[tokio::test]
async fn denied_user_is_replaced_from_the_callback() {
    let server = Server::start();
    for user in ["old", "new"] {
        set_user(&server, user, &["on", ">pw", "~*", "+@all"]);
    }
    let user = Arc::new(Mutex::new("old"));
    let current = Arc::clone(&user);
    let redis = FenceConnection::new(&server.url())
        .unwrap()
        .timeout(LIMIT)
        .credentials(move |_| ready(Ok::<_, !>(Credentials::new(*current.lock().unwrap(), "pw"))));
    claim(&redis).await.unwrap();

    *user.lock().unwrap() = "new";
    set_user(&server, "old", &["-@all"]);
    assert!(claim(&redis).await.unwrap_err().contains("NOPERM"));
    claim(&redis).await.unwrap();
}

#[tokio::test]
async fn error_of_a_script_keeps_its_text_and_the_connection() {
    let server = Server::start();
    let redis = FenceConnection::new(&server.url()).unwrap().timeout(LIMIT);
    let script = FencedScript::new("return redis.error_reply(ARGV[1])");
    for text in ["FUNDS too low", "MOVED_OUT tenant", "ASKED for too much"] {
        let error =
            Fence::of("a").run(&redis, &script, &[], &[text.as_bytes()], TOKEN).await.unwrap_err();
        assert_matches!(&error, WriteError::Redis(e) if e.details() == text);
    }
    assert_eq!(server.total_connections(), 1);
}

#[test]
fn connection_outlives_its_first_runtime() {
    let server = Server::start();
    let redis = FenceConnection::new(&server.url()).unwrap().timeout(LIMIT);
    assert!(futures::executor::block_on(claim(&redis)).unwrap_err().contains("tokio runtime"));
    for _ in 0..2 {
        Runtime::new().unwrap().block_on(claim(&redis)).unwrap();
    }
}

#[tokio::test]
async fn documented_permissions_cause_no_denial() {
    let permissions = "+evalsha +eval +type +get +set +hget +hset +info +client|id";
    assert!(include_str!("../../../src/fenced/redis/mod.rs").contains(permissions));
    let server = Server::start();
    set_user(&server, "data", &format!("on >pw ~* {permissions}").split(' ').collect::<Vec<_>>());

    let url = format!("redis://data:pw@{}", server.addr());
    claim(&FenceConnection::new(&url).unwrap().timeout(LIMIT)).await.unwrap();
    assert_eq!(server.command(&["ACL", "LOG"]).into_array(), []);
}

#[tokio::test]
async fn short_timeout_does_not_replace_the_connection() {
    let server = Server::start();
    let proxy = Proxy::start(server.port());
    let redis = FenceConnection::new(&proxy.url()).unwrap().timeout(MS(100));
    while claim(&redis).await.is_err() {}
    let before = server.calls("evalsha");

    // A new connection could not finish its handshake, so only the first can carry these calls.
    proxy.drop_replies();
    pause();
    for _ in 0..5 {
        assert!(claim(&redis).await.unwrap_err().contains("timed out"));
    }
    resume();
    eventually_async("all calls", LIMIT, || server.calls("evalsha") == before + 5).await;
}
