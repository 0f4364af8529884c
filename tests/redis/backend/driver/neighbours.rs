//! Load on other names, and other users of the same server, do not affect a lock.

use std::time::Duration;

use futures::future::join_all;
use quorumlock::{
    Answer, Locker, OwnerId,
    internal::{Key, Operation, RedisNode},
};
use tokio::{task::JoinSet, time::Instant};

use crate::support::{Server, admit::Admitted, eventually, timing::LIMIT};

/// Holds 20 locks for longer than their TTL while 5,000 tasks lock other names in a loop.
async fn held_locks_survive_load(waits: bool) {
    let (server, ttl) = (Server::start(), Duration::from_secs(6));
    let builder = Locker::builder().new_fleet().ttl(ttl).wait_timeout(Duration::from_mins(2));
    let locker = builder.urls(&server.url()).connect().await.unwrap();
    let held =
        join_all((0..20).map(async |n| locker.acquire(&format!("held{n}")).await.unwrap())).await;
    let (started, mut tasks) = (Instant::now(), JoinSet::<()>::new());
    for task in 0..5_000 {
        let (locker, name) = (locker.clone(), format!("load{task}"));
        tasks.spawn(async move {
            while started.elapsed() < ttl {
                if waits {
                    drop(locker.acquire(&name).await.unwrap());
                } else {
                    drop(locker.try_acquire(&name).await);
                }
            }
        });
    }
    tasks.join_all().await;
    assert_eq!(held.iter().filter(|guard| guard.is_lost()).count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn thousands_of_waiting_tasks_cost_no_held_lock() {
    held_locks_survive_load(true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn thousands_of_retrying_tasks_cost_no_held_lock() {
    held_locks_survive_load(false).await;
}

#[tokio::test]
async fn pattern_subscriber_is_not_mistaken_for_a_waiter() {
    for pattern in ["*", "*-", "test:*"] {
        hands_over_to_the_connected_waiter(pattern).await;
    }
}

#[tokio::test]
async fn misleading_pattern_subscriber_does_not_cause_two_holders() {
    let server = Server::start();
    // Matches the channel on which pattern subscribers are counted, and no waiter's channel.
    let _monitor = server.send(&["PSUBSCRIBE", &format!("*to:{}", "?".repeat(17))]);
    eventually("the subscription", LIMIT, || server.command(&["PUBSUB", "NUMPAT"]).into_int() == 1);
    let locker = Locker::builder().new_fleet().urls(&server.url()).connect().await.unwrap();
    let hold = async |_| {
        let guard = locker.acquire("r").await.unwrap();
        let value = server.get("quorumlock:lock:r").unwrap();
        assert!(value.starts_with(&guard.owner_id().to_string()));
    };
    join_all((0..3).map(hold)).await;
}

async fn hands_over_to_the_connected_waiter(pattern: &str) {
    let server = Server::start();
    let _monitor = server.send(&["PSUBSCRIBE", pattern]);
    eventually("the subscription", LIMIT, || server.command(&["PUBSUB", "NUMPAT"]).into_int() == 1);
    let node = RedisNode::from_url(&server.url(), LIMIT).unwrap();
    let connect =
        async || Admitted::admit(node.connect(&[]).await.unwrap()).await.with_identity("me");
    let (link, closed) = (connect().await, connect().await);
    let (holder, key) = (OwnerId::random(), Key::new("lock:a"));
    let mut waiters = [OwnerId::random(), OwnerId::random()];
    waiters.sort_unstable();
    for (link, owner) in [(&link, holder), (&closed, waiters[0]), (&link, waiters[1])] {
        let key = key.clone();
        let acquire =
            Operation::Acquire { key, owner, ttl_ms: 30_000, idle_ms: 0, number: 1, polling: None };
        link.call(&acquire, LIMIT).await.unwrap();
    }
    server.command(&["CLIENT", "KILL", "ID", &closed.id().client_id.unwrap().to_string()]);
    assert_eq!(
        link.call(&Operation::Release { key, owner: holder }, LIMIT).await,
        Ok(Answer::Done)
    );
    assert_eq!(server.get("lock:a"), Some(format!("{}@me", waiters[1])));
}
