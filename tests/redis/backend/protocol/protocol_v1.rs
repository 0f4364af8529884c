//! Compatibility with protocol v1 clients and their stored data.

use std::time::Duration;

use quorumlock::{Locker, NodeState};
use tokio::time::Instant;

use crate::support::{
    Fleet, Reply, Server,
    checks::{all_vote, key, node},
    futures::eventually_async,
    timing::{GENEROUS_TIMEOUT, HALF_TTL, LIMIT},
};

const MARKER: &str = "quorumlock:marker";
const ID: &str = "0123456789abcdef0123456789abcdef";
/// The owner ID of another client.
const HOLDER: &str = "00000000000000000000000000000007";

/// The v1 acquire script.
const ACQUIRE: &str = "
local to = ARGV[1]
if string.sub(redis.call('GET', KEYS[2]) or '', 1, 32) ~= '@mark@' then
  return '3 0 ' .. to
end
local set = redis.pcall('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])
if not set or set.err and redis.call('EXISTS', KEYS[1]) == 1 then
  return string.format('2 %.0f %s', redis.call('PTTL', KEYS[1]), to)
end
if set.err then
  error(set)
end
return '1 0 ' .. to";

/// Parses the marker ID and maximum TTL as a v1 client does.
fn as_read_by_version_1(server: &Server) -> (String, u64) {
    let text = server.get(MARKER).expect("a marker");
    let mut lines = text.lines();
    let id = lines.next().expect("an id").to_owned();
    let names = ["state", "run_id", "node", "members", "max_ttl_ms", "floor"];
    let [state, run_id, _, _, max_ttl_ms, floor] = names.map(|name| {
        let value = lines.next().and_then(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.expect(name)
    });
    assert_eq!((state, run_id), ("admitted", server.run_id().as_str()));
    assert!(floor.parse::<u64>().is_ok_and(|floor| floor < 1 << 53));
    (id, max_ttl_ms.parse().expect("a number"))
}

/// Sends a v1 acquire and returns whether it was granted.
fn asks(server: &Server, resource: &str) -> bool {
    let text = ACQUIRE.replace("@mark@", &as_read_by_version_1(server).0);
    let lock = key(resource);
    let asked = server.command(&["EVAL", &text, "2", &lock, MARKER, HOLDER, "10000"]);
    asked == Reply::Text(format!("1 0 {HOLDER}"))
}

/// Writes the state that a v1 admission leaves on a node.
fn admitted_by_version_1(fleet: &Fleet, server: &Server, run_id: &str) {
    let mut members: Vec<String> = fleet.iter().map(Server::addr).collect();
    members.sort_unstable();
    let (node, members) = (server.addr(), members.join(","));
    let marker = format!(
        "{ID}\nstate: admitted\nrun_id: {run_id}\nnode: {node}\nmembers: {members}\n\
         max_ttl_ms: 60000\nfloor: 0\n"
    );
    server.set_raw(MARKER, &marker, None);
    server.set_raw("quorumlock:max", "128", None);
    server.set_raw("quorumlock:fence:orders:42", "70", Some(Duration::from_secs(60)));
}

#[tokio::test(flavor = "multi_thread")]
async fn v1_fleet_upgrades_immediately_and_keeps_locks_and_token_order() {
    let fleet = Fleet::start(3);
    for server in &fleet {
        admitted_by_version_1(&fleet, server, &server.run_id());
        server.set_raw(&key("held"), HOLDER, Some(LIMIT));
    }
    let called = Instant::now();
    let builder = Locker::builder().node_timeout(GENEROUS_TIMEOUT).nodes(fleet.urls());
    let locker = builder.connect().await.unwrap();
    let guard = locker.acquire_fenced("orders:42").await.unwrap();
    assert!(called.elapsed() < HALF_TTL, "the nodes were quarantined");
    assert!(guard.token().get() > 400_000_000_000_000, "{}", guard.token());
    assert!(locker.try_acquire("held").await.unwrap_err().is_contended());

    // v1 clients keep working alongside the current client.
    eventually_async("all nodes to vote", LIMIT, || all_vote(&locker)).await;
    let granted = fleet.iter().filter(|server| asks(server, "orders:42"));
    assert!(granted.count() < 2, "to a second holder");
    guard.release().await.unwrap();
    eventually_async("the lock", LIMIT, || fleet.iter().all(|server| asks(server, "free"))).await;
    assert!(locker.try_acquire("free").await.unwrap_err().is_contended());
    assert!(fleet.iter().all(|server| as_read_by_version_1(server).1 >= 60_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_v1_node_is_quarantined_for_its_max_ttl() {
    let fleet = Fleet::start(3);
    for server in &fleet {
        admitted_by_version_1(&fleet, server, &"0".repeat(40));
    }
    let locker = Locker::builder().nodes(fleet.urls()).connect().await.unwrap();
    for index in 0..3 {
        // `connect` may return before the last node has been inspected.
        let is_quarantined =
            || matches!(node(&locker, index).state, NodeState::Quarantined { until: Some(_), .. });
        eventually_async("the quarantine", LIMIT, is_quarantined).await;
        let NodeState::Quarantined { until: Some(until), .. } = node(&locker, index).state else {
            panic!("{:?}", locker.nodes());
        };
        let left = until.saturating_duration_since(Instant::now());
        assert!(left > Duration::from_secs(40) && left < Duration::from_secs(61), "{left:?}");
    }
}

/// Collects the release notifications that a v1 waiter receives during `while_this`.
async fn calls(server: &Server, while_this: impl Future<Output = ()>) -> Vec<String> {
    let mut conn = server.send(&["SUBSCRIBE", "quorumlock:lock:r/---"]);
    while_this.await;
    conn.send(&["UNSUBSCRIBE"]).unwrap();
    let mut received = Vec::new();
    loop {
        let mut reply = conn.receive().unwrap().into_array().into_iter();
        match (reply.next().and_then(Reply::into_text).as_deref(), reply.nth(1)) {
            (Some("message"), Some(text)) => received.extend(text.into_text()),
            (Some("unsubscribe"), _) => return received,
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn one_release_in_eight_notifies_v1_waiters() {
    const TURNS: usize = 400;
    let server = Server::start();
    let locker = Locker::builder().new_fleet().single_node(server.url());
    let locker = locker.connect().await.unwrap();
    let received = calls(&server, async {
        for _ in 0..TURNS {
            locker.acquire("r").await.unwrap().release().await.unwrap();
        }
    });
    let received = received.await;
    assert!((20..100).contains(&received.len()), "{} of {TURNS}", received.len());
    // The fields are the rank, the number of waiters sharing the position, and the previous owner.
    let is_call = |text: &String| text.len() == 4 + 32 && text.starts_with("0 0 ");
    assert!(received.iter().all(is_call), "{received:?}");
}
