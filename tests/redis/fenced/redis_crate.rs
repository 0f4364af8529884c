//! The documented example of a fenced read and write with the `redis` crate.

use std::error::Error;

use quorumlock::{
    FencingToken,
    fenced::{
        StaleToken,
        redis::{Fence, FencedScript},
    },
};
use redis::{FromRedisValue, Script, Value, aio::MultiplexedConnection, from_redis_value_ref};

use crate::support::{
    Server,
    interleave::{Protocol, Turnstile},
};

include!("recipe.rs");

#[test]
fn documentation_contains_the_tested_recipe() {
    let docs = include_str!("../../../src/fenced/redis/other_clients.md");
    assert!(docs.contains(include_str!("recipe.rs")));
}

#[tokio::test]
async fn recipe_rejects_stale_tokens_and_invalid_fences() {
    let server = Server::start();
    let client = redis::Client::open(server.url()).unwrap();
    let mut connection = client.get_multiplexed_async_connection().await.unwrap();
    let (earlier, later) = (FencingToken::new(FencingToken::MAX.get() - 1), FencingToken::MAX);

    assert_eq!(increment(&mut connection, "a", earlier).await.unwrap(), 1);
    assert_eq!(increment(&mut connection, "a", earlier).await.unwrap(), 2);

    // A read alone excludes the earlier holder.
    let get = "return redis.call('GET', KEYS[1])";
    assert_eq!(run_fenced::<i64>(&mut connection, get, "a", &[], later).await.unwrap(), 2);
    let error = increment(&mut connection, "a", earlier).await.unwrap_err();
    assert_eq!(error.downcast_ref(), Some(&StaleToken { presented: earlier, newest: later }));

    server.ok(&["SET", Fence::of("a").key(), "not a token"]);
    let error = increment(&mut connection, "a", later).await.unwrap_err();
    assert!(!error.is::<StaleToken>(), "{error}");
    assert_eq!(server.get("a").as_deref(), Some("2"));
}

/// Pauses `earlier` after its read, while a later holder increments the counter. Returns whether the
/// counter includes every accepted increment.
async fn loses_no_update(earlier: impl AsyncFn(&mut MultiplexedConnection) -> bool) -> bool {
    let server = Server::start();
    let turnstile = Turnstile::start(Protocol::Redis, server.port()).await;
    let connect = async |port: u16| {
        let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
        let config = redis::AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None);
        client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
    };
    let (mut paused, mut direct) = (connect(turnstile.port()).await, connect(server.port()).await);
    // Loads the scripts.
    increment(&mut direct, "a", FencingToken::new(1)).await.unwrap();

    let later =
        async || assert_eq!(increment(&mut direct, "a", FencingToken::new(3)).await.unwrap(), 2);
    let is_accepted = turnstile.interrupt_after(1, earlier(&mut paused), later).await;
    server.get("a") == Some((2 + u8::from(is_accepted)).to_string())
}

#[tokio::test]
async fn paused_holder_loses_an_update_unless_it_follows_the_recipe() {
    let recipe =
        async |connection: &mut _| increment(connection, "a", FencingToken::new(2)).await.is_ok();
    assert!(loses_no_update(recipe).await);

    let unfenced = async |connection: &mut MultiplexedConnection| {
        let read = redis::cmd("EVAL").arg("return redis.call('GET', 'a')").arg(0).clone();
        let count: i64 = read.query_async(connection).await.unwrap();
        redis::cmd("EVAL")
            .arg("redis.call('SET', 'a', ARGV[1])")
            .arg(0)
            .arg(count + 1)
            .exec_async(connection)
            .await
            .is_ok()
    };
    assert!(!loses_no_update(unfenced).await);
}
