//! The documented example of a fenced write with the `redis` crate.

use std::error::Error;

use quorumlock::{
    FencingToken,
    fenced::{
        StaleToken,
        redis::{Fence, FencedScript},
    },
};
use redis::{Script, Value, aio::MultiplexedConnection, from_redis_value_ref};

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

    set_fenced(&mut connection, "a", "first", earlier).await.unwrap();
    set_fenced(&mut connection, "a", "second", later).await.unwrap();
    set_fenced(&mut connection, "a", "third", later).await.unwrap();
    let error = set_fenced(&mut connection, "a", "stale", earlier).await.unwrap_err();
    assert_eq!(error.downcast_ref(), Some(&StaleToken { presented: earlier, newest: later }));

    server.ok(&["SET", Fence::of("a").key(), "not a token"]);
    let error = set_fenced(&mut connection, "a", "unchecked", later).await.unwrap_err();
    assert!(!error.is::<StaleToken>(), "{error}");

    let stored: String = redis::cmd("GET").arg("a").query_async(&mut connection).await.unwrap();
    assert_eq!(stored, "third");
}
