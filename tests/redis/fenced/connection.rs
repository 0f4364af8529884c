//! The settings of a `FenceConnection`. `tests/failover` has its faults.

use std::{
    convert::Infallible,
    future::ready,
    sync::{Arc, Mutex},
};

use quorumlock::{
    Credentials, FenceConnection, FencingToken,
    fenced::redis::{Fence, FencedScript, WriteError},
};
use tokio::runtime::Runtime;

use crate::support::{Server, acl::set_user, timing::LIMIT};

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
    let redis =
        FenceConnection::new(&server.url()).unwrap().timeout(LIMIT).credentials(move |_| {
            ready(Ok::<_, Infallible>(Credentials::new(*current.lock().unwrap(), "pw")))
        });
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
    let script = FencedScript::new("return redis.error_reply('FUNDS too low')");
    for _ in 0..2 {
        let error = Fence::of("a").run(&redis, &script, &[], &[], TOKEN).await.unwrap_err();
        assert!(
            matches!(&error, WriteError::Redis(e) if e.details() == "FUNDS too low"),
            "{error:?}"
        );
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
