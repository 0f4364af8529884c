//! Replies that are matched to the wrong request.

use quorumlock::{
    NodeFailure, OwnerId,
    internal::{Key, Operation, RedisNode},
};

use crate::support::{Proxy, Server, admit::Admitted, eventually, timing::LIMIT};

fn acquire(key: &str) -> Operation {
    let (key, owner) = (Key::new(key), OwnerId::random());
    Operation::Acquire { key, owner, ttl_ms: 30_000, idle_ms: 0, number: 0, polling: None }
}

// RESP has no request IDs, so after a lost reply the next one is matched to the previous request.
#[tokio::test(flavor = "multi_thread")]
async fn grant_for_another_request_is_not_a_vote() {
    let (server, held) = (Server::start(), "held");
    server.set_raw(held, "someone else", None);
    let proxy = Proxy::start(server.port());
    let node = RedisNode::from_url(&proxy.url(), LIMIT).expect("a good URL");
    let link = Admitted::admit(node.connect(&[]).await.expect("a connection")).await;

    proxy.drop_replies();
    let refused = tokio::spawn(link.call(&acquire(held), LIMIT));
    eventually("the refusal to be lost", LIMIT, || proxy.swallowed_bytes() > 0);
    proxy.pass();
    let granted = tokio::spawn(link.call(&acquire("free"), LIMIT));

    let out_of_step =
        NodeFailure::Disconnected { cause: "a reply did not match its request".to_owned() };
    assert_eq!(refused.await.expect("no panic"), Err(out_of_step));
    granted.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_to_another_batch_is_not_a_vote() {
    let server = Server::start();
    server.set_raw("held", "someone else", None);
    let proxy = Proxy::start(server.port());
    let node = RedisNode::from_url(&proxy.url(), LIMIT).expect("a good URL");
    let link = Admitted::admit(node.connect(&[]).await.expect("a connection")).await;

    proxy.drop_replies();
    let all = vec![acquire("held"), acquire("held-too")];
    let refused = tokio::spawn(link.call_batch(all, LIMIT));
    eventually("the refusal to be lost", LIMIT, || proxy.swallowed_bytes() > 0);
    proxy.pass();
    let all = vec![acquire("free-1"), acquire("free-2")];
    let granted = tokio::spawn(link.call_batch(all, LIMIT));

    let out_of_step =
        NodeFailure::Disconnected { cause: "a reply did not match its request".to_owned() };
    assert_eq!(refused.await.expect("no panic"), Err(out_of_step));
    granted.abort();
}
