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

use crate::support::Server;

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
