//! Fencing tokens from real servers keep increasing when counters are lost.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    env, process, thread,
    time::Duration,
};

use quorumlock::{
    FencedGuard, FencingToken, LockOptions, Locker, LockerBuilder, NodeState, internal::Marker,
};
use tokio::runtime::Runtime;

use crate::support::{
    Conn, Fleet, Reply, Server, Twin,
    checks::{all_vote, is_idle, key, node},
    client::{builder, connect_all},
    eventually,
};

/// The timeout for expected events.
const SOON: Duration = Duration::from_secs(10);
const MAX: &str = "quorumlock:max";
const KEEPS_ALL: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];

fn fence(resource: &str) -> String {
    format!("quorumlock:fence:{resource}")
}

/// Connects, and waits until all nodes vote.
async fn connect(builder: LockerBuilder, fleet: &Fleet) -> Locker {
    let builder = match fleet.urls().as_slice() {
        [url] => builder.urls(url),
        urls => builder.nodes(urls),
    };
    connect_all(builder).await
}

fn is_ours_on(server: &Server, guard: &FencedGuard) -> bool {
    let whose = server.get(&key(guard.resource()));
    whose.is_some_and(|whose| whose.starts_with(&guard.owner_id().to_string()))
}

/// The lock's keys, without those of the counters.
fn locks(server: &Server) -> Vec<String> {
    let is_lock = |key: &String| key.starts_with("quorumlock:lock:");
    server.keys().into_iter().filter(is_lock).collect()
}

fn number(server: &Server, key: &str) -> Option<u64> {
    server.get(key).map(|text| text.parse().expect("a number"))
}

/// Acquires, releases, and returns the token.
async fn pair(locker: &Locker) -> FencingToken {
    let guard = locker.try_acquire_fenced("r").await.unwrap();
    let token = guard.token();
    guard.release().await.unwrap();
    token
}

/// Waits until all nodes have executed what they were sent.
#[track_caller]
fn settled(locker: &Locker) {
    eventually("all nodes to have answered", SOON, || all_vote(locker) && is_idle(locker));
}

#[tokio::test(flavor = "multi_thread")]
async fn unlimited_counter_retention_is_accepted() {
    let fleet = Fleet::start(1);
    let locker = connect(builder().fence_idle_ttl(Duration::MAX), &fleet).await;
    assert!(pair(&locker).await > FencingToken::new(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_restores_the_token() {
    let fleet = Fleet::start(3);
    let locker = connect(builder(), &fleet).await;
    for _ in 0..7 {
        pair(&locker).await;
    }
    let options = LockOptions::new().renew_every(Duration::from_millis(200));
    let guard = locker.with_options(options).acquire_fenced("r").await.unwrap();
    eventually("all nodes", SOON, || fleet.iter().all(|server| is_ours_on(server, &guard)));
    let token = guard.token().get();
    // Delete the high-water mark too, so that only the repair can restore the token.
    assert_eq!(fleet[0].command(&["DEL", &key("r"), &fence("r"), MAX]), Reply::Int(3));
    eventually("the key to be back", SOON, || is_ours_on(&fleet[0], &guard));
    assert_eq!(number(&fleet[0], &fence("r")), Some(token));
    assert!(number(&fleet[0], MAX) >= Some(token));
    guard.release().await.unwrap();
    settled(&locker);
    assert!(pair(&locker).await.get() > token);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn out_of_memory_fails_acquire_cleanly_and_allows_release() {
    let fleet = Fleet::start(3);
    let locker = connect(builder(), &fleet).await;
    let held = locker.try_acquire_fenced("held").await.unwrap();
    let plain = locker.try_acquire("plain").await.unwrap();
    let token = pair(&locker).await;
    settled(&locker);
    // Cover counters within a step and at a step boundary, and a new counter.
    let step = token.get().next_multiple_of(64);
    for (resource, number) in [("r", step + 6), ("s", step)] {
        let text = number.to_string();
        fleet.iter().for_each(|server| server.set_raw(&fence(resource), &text, None));
    }
    let numbers = || {
        let keys = ["r", "s", "t"].map(fence).into_iter().chain([MAX.to_owned()]);
        let keys: Vec<String> = keys.collect();
        let of = |server: &Server| keys.iter().map(|key| number(server, key)).collect::<Vec<_>>();
        fleet.iter().map(of).collect::<Vec<_>>()
    };
    let before = numbers();
    let filling = "x".repeat(100_000);
    for server in &fleet {
        server.command(&["CONFIG", "SET", "maxmemory", "20mb"]);
        let mut keys = 0..1_000;
        let mut fill = || server.command(&["SET", &format!("full:{:?}", keys.next()), &filling]);
        eventually(
            "full memory",
            SOON,
            || matches!(fill(), Reply::Error(error) if error.starts_with("OOM")),
        );
        // Set the limit so low that freeing a buffer cannot make room.
        server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    }
    let plain_error = locker.try_acquire("r").await.unwrap_err();
    assert!(plain_error.is_no_quorum() && plain_error.to_string().contains("OOM"), "{plain_error}");
    for resource in ["r", "s", "t"] {
        let error = locker.try_acquire_fenced(resource).await.unwrap_err();
        assert!(error.is_no_quorum() && error.to_string().contains("OOM"), "{error}");
    }
    assert_eq!(numbers(), before);
    held.release().await.unwrap();
    plain.release().await.unwrap();
    eventually("all nodes to have answered", SOON, || is_idle(&locker));
    eventually("no lock", SOON, || fleet.iter().all(|server| locks(server).is_empty()));
    for server in &fleet {
        server.command(&["CONFIG", "SET", "maxmemory", "0"]);
    }
    assert!(pair(&locker).await > token);
}

// Data loss.

/// Restarts two nodes in turn with empty or stale data, then kills the third. New tokens must
/// exceed those that only the third had retained.
async fn grows_after_losses(keeps_old_copy: bool) {
    let fleet = Fleet::start(3);
    let ttl = Duration::from_secs(2);
    let locker = connect(builder().ttl(ttl).max_ttl(ttl).node_timeout(ttl / 2), &fleet).await;
    let mut last = FencingToken::new(0);
    for index in [1, 2] {
        // Issue more tokens than one step of the high-water mark covers.
        for turn in 0..75 {
            if turn == 5 && keeps_old_copy {
                settled(&locker);
                assert_eq!(fleet[index].command(&["SAVE"]), Reply::Text("OK".to_owned()));
            }
            last = pair(&locker).await.max(last);
        }
        settled(&locker);
        fleet[index].restart();
        let kept = number(&fleet[index], MAX);
        assert!(kept < Some(last.get()) && kept.is_some() == keeps_old_copy, "{kept:?}");
        eventually("its wait", SOON, || {
            matches!(node(&locker, index).state, NodeState::Quarantined { .. })
        });
        eventually("its vote", SOON, || all_vote(&locker));
        let marker = fleet[index].get("quorumlock:marker").and_then(|text| Marker::parse(&text));
        let learned = marker.expect("an admitted node's").floor;
        assert!(learned >= last.get(), "{learned} below {last}");
    }
    fleet[0].kill();
    let token = pair(&locker).await;
    assert!(token > last, "{token} after {last}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn lost_counters_are_recovered_from_peers_before_voting() {
    for keeps_old_copy in [false, true] {
        grows_after_losses(keeps_old_copy).await;
    }
}

/// Freezes and kills one or two nodes per round, without data loss, until `is_over` returns true.
fn trouble(fleet: &Fleet, mut is_over: impl FnMut(usize) -> bool) {
    for round in 0_usize.. {
        if is_over(round) {
            return;
        }
        let (one, other) =
            (round.rem_euclid(fleet.len()), round.saturating_add(1).rem_euclid(fleet.len()));
        match round % 5 {
            0 | 2 => fleet[one].freeze(),
            1 | 3 => fleet[one].restart(),
            _ => [one, other].iter().for_each(|index| fleet[*index].freeze()),
        }
        thread::sleep(Duration::from_millis(150));
        fleet.iter().for_each(Server::thaw);
        thread::sleep(Duration::from_millis(100));
    }
}

/// About ten seconds of fault injection.
const ROUNDS: usize = 40;

fn trusting() -> LockerBuilder {
    let ttl = Duration::from_secs(1);
    let builder = Locker::builder().new_fleet().ttl(ttl).max_ttl(ttl);
    builder.node_timeout(Duration::from_millis(100)).trust_durability()
}

/// Passes the URLs of the log server and the nodes to a child process.
const URLS: &str = "QUORUMLOCK_TEST_CONTENDER_URLS";

/// The entry point of the next test's child processes.
#[test]
fn contender_child_process() {
    let Ok(urls) = env::var(URLS) else { return };
    let mut urls = urls.split(',');
    let mut log = Conn::open(urls.next().unwrap(), SOON).unwrap();
    let mut note = |what: String| {
        log.command(&["RPUSH", "log", &what]).unwrap();
        if !what.ends_with("begins") {
            log.command(&["RPUSH", "tokens", &what]).unwrap();
        }
    };
    let contend = async {
        let locker = trusting().nodes(urls).connect().await.unwrap();
        loop {
            note(format!("{} begins", process::id()));
            let Ok(guard) = locker.acquire_fenced("r").await else { continue };
            note(format!("{} {}", process::id(), guard.token()));
            guard.release().await.ok();
        }
    };
    Runtime::new().unwrap().block_on(contend);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn tokens_increase_across_processes_during_node_failures() {
    let (fleet, log) = (Fleet::with_args(3, &KEEPS_ALL), Server::start());
    let urls = format!("{},{}", log.addr(), fleet.urls().join(","));
    let entry = "backend::quorum::fencing::contender_child_process";
    let start = || Twin::start(entry, (URLS, &urls));
    let mut twins: VecDeque<Twin> = (0..8).map(|_| start()).collect();
    let held = || log.command(&["LLEN", "tokens"]).into_int();
    eventually("the first of them", SOON, || held() > 50);
    // Set `CONTENDED=100000` to run for that many acquisitions.
    let enough = env::var("CONTENDED").map_or(200, |count| count.parse().expect("a number"));
    let mut stopped = None;
    trouble(&fleet, |round| {
        if round >= ROUNDS && held() >= enough {
            return true;
        }
        match round % 12 {
            // Kill a contender at an arbitrary point and replace it.
            3 | 9 => {
                twins.pop_front();
                twins.push_back(start());
            }
            // Pause a contender for longer than the TTL.
            1 => {
                stopped = twins.pop_front();
                stopped.iter().for_each(Twin::freeze);
            }
            8 => {
                if let Some(twin) = stopped.take() {
                    twin.thaw();
                    twins.push_back(twin);
                }
            }
            _ => {}
        }
        false
    });
    drop(twins);

    // The log server orders all events. An acquisition that starts after another has completed must
    // get a larger token.
    let (mut newest, mut began) = (0, BTreeMap::new());
    let mut tokens = BTreeSet::new();
    for entry in log.command(&["LRANGE", "log", "0", "-1"]).into_array() {
        let entry = entry.into_text().unwrap();
        let (who, what) = entry.split_once(' ').unwrap();
        if what == "begins" {
            began.insert(who.to_owned(), newest);
        } else {
            let token: u64 = what.parse().unwrap();
            assert!(token > began[who], "{entry}, and {} was there before", began[who]);
            assert!(tokens.insert(token), "{entry} again");
            newest = newest.max(token);
        }
    }
    let enough = usize::try_from(enough).expect("a count");
    assert!(began.len() > 8 && tokens.len() >= enough, "{} of {began:?}", tokens.len());
}
