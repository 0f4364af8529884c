//! `quorumlock fleet reset`.

use std::{assert_matches, future::poll_fn, task::Poll, time::Duration};

use quorumlock::{Locker, LockerBuilder, NodeState, Once, internal::ResetError};
use tokio::time::{Instant, timeout};

use crate::{
    LIMIT, run, start_fleet,
    support::{Fleet, Server, eventually, futures::eventually_async},
    text,
};

const TTL: Duration = Duration::from_secs(2);
const MARKER: &str = "quorumlock:marker";

fn builder(urls: &[String]) -> LockerBuilder {
    Locker::builder().urls(&urls.join(",")).ttl(TTL).max_ttl(TTL).node_timeout(TTL / 2)
}

async fn run_job(urls: &[String]) -> Once<()> {
    let locker = builder(urls).connect().await.unwrap();
    let once = locker.once("job", Duration::from_hours(1), async |_| Ok::<(), ()>(())).await;
    locker.shutdown().await;
    once.unwrap()
}

#[track_caller]
fn assert_reset(new: &Fleet, options: &[&str], status: i32, message: &str) {
    let output = run(new, &[&["fleet", "reset", "--max-ttl=2s"], options].concat());
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    assert!(text(&output.stderr).contains(message), "{output:?}");
}

#[tokio::test]
async fn reset_moves_records_and_tokens_and_retires_the_old_nodes() {
    for (old_size, new_size) in [(1, 3), (3, 1)] {
        let (old, new) = (Fleet::start(old_size), Fleet::start(new_size));
        assert_eq!(run_job(&old.urls()).await, Once::Ran(()));
        let ahead_of_the_clock: u64 = 1 << 52;
        old[0].set_raw("quorumlock:max", &ahead_of_the_clock.to_string(), None);
        old.iter().skip(2).for_each(Server::kill);
        let from = old.urls().join(",");
        assert_reset(&new, &["--from", &from], 64, "--yes");
        assert_eq!(new[0].keys(), [""; 0]);

        let started = Instant::now();
        let message = if old_size == 3 { "is unreachable" } else { "waiting" };
        assert_reset(&new, &["--from", &from, "--yes"], 0, message);
        assert!(started.elapsed() > TTL);
        let locker = builder(&new.urls()).connect().await.unwrap();
        assert!(locker.is_ready());
        assert!(locker.acquire_fenced("a").await.unwrap().token().get() > ahead_of_the_clock);
        assert_eq!(run_job(&new.urls()).await, Once::AlreadyRan);
        let refusal = builder(&old.urls()).connect().await.unwrap_err().to_string();
        assert!(refusal.contains("was retired by a fleet reset; use the new"), "{refusal}");
    }
}

#[tokio::test]
async fn reset_waits_for_the_longest_old_ttl() {
    let fleet = Fleet::start(1);
    let locker =
        builder(&fleet.urls()).ttl(30 * TTL).max_ttl(30 * TTL).new_fleet().connect().await.unwrap();
    locker.acquire("a").await.unwrap().release().await.unwrap();
    locker.shutdown().await;

    let reset = builder(&fleet.urls()).prepare_reset(builder(&fleet.urls())).await.unwrap();
    assert!(reset.wait() >= 30 * TTL);
    timeout(3 * TTL, reset.apply()).await.unwrap_err();
}

#[tokio::test]
async fn reset_adds_nodes() {
    let fleet = Fleet::start(3);
    let _outcome = run_job(&fleet.urls()[..2]).await;
    assert!(fleet[0].get(MARKER).unwrap().contains("longest_ttl_ms: 2000"));
    let partial = builder(&fleet.urls()[1..]).prepare_reset(builder(&fleet.urls()[1..])).await;
    assert_matches!(partial, Err(ResetError::UnlistedNodes { .. }));
    assert_reset(&fleet, &["--yes"], 0, "waiting 2.0s");
    assert_eq!(run_job(&fleet.urls()).await, Once::AlreadyRan);
    fleet[2].kill();
    assert_reset(&fleet, &["--yes"], 69, &fleet[2].addr());
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_refuses_a_fleet_that_is_in_use() {
    for mode in [std::convert::identity, LockerBuilder::raw_lock_keys] {
        let fleet = Fleet::start(1);
        fleet[0].set_raw("session", "application data", Some(100 * TTL));
        let builder = || mode(builder(&fleet.urls()));
        let locker = builder().new_fleet().connect().await.unwrap();
        let marker = fleet[0].get(MARKER);
        let prepare = || builder().prepare_reset(builder());
        let plans = (prepare().await.unwrap(), prepare().await.unwrap());
        let guard = locker.acquire_fenced("a").await.unwrap();
        assert_matches!(prepare().await, Err(ResetError::Held { .. }));
        assert_matches!(plans.0.apply().await, Err(ResetError::Held { .. }));
        guard.release().await.unwrap();
        assert_matches!(plans.1.apply().await, Err(ResetError::Changed { .. }));
        assert_eq!(fleet[0].get(MARKER), marker);
    }
}

#[tokio::test]
async fn reset_checks_for_locks_after_retiring_the_old_nodes() {
    let (old, new) = (Fleet::start(1), Fleet::start(1));
    let _outcome = run_job(&old.urls()).await;
    old[0].ok(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    assert_reset(&new, &["--from", &old[0].url(), "--yes"], 0, "waiting");
    // The newest command comes first, and only markers are written with EVAL.
    let log = format!("{:?}", old[0].command(&["SLOWLOG", "GET", "128"]));
    let (after_retiring, _) = log.split_once("\"EVAL\"").unwrap();
    assert!(after_retiring.contains("quorumlock:lock:*"), "{log}");
}

async fn move_fleet(old: &[String], new: &[String]) -> Result<usize, ResetError> {
    builder(new).prepare_reset(builder(old)).await?.apply().await
}

async fn until_watched(server: &Server) {
    eventually_async("a watched marker", LIMIT, || {
        server.get(MARKER).unwrap().contains("\nwatched: ")
    })
    .await;
}

#[tokio::test]
async fn reset_revives_a_retired_node_only_from_the_current_fleet() {
    let [first, second, third] = [1; 3].map(Fleet::start);
    let _outcome = run_job(&first.urls()).await;
    move_fleet(&first.urls(), &second.urls()).await.unwrap();
    let advice = format!("use the new node list ({}; these are names, not URLs)", second[0].addr());
    let refusal = builder(&first.urls()).connect().await.unwrap_err().to_string();
    assert!(refusal.contains(&advice), "{refusal}");
    assert_reset(&first, &["--yes"], 64, &advice);
    assert_reset(&third, &["--from", &first[0].url(), "--yes"], 64, &advice);

    move_fleet(&second.urls(), &third.urls()).await.unwrap();
    assert_reset(&first, &["--from", &second[0].url(), "--yes"], 64, "was retired");
    second[0].kill();
    assert_reset(&first, &["--from", &second[0].url(), "--yes"], 64, "was retired");
    move_fleet(&third.urls(), &first.urls()).await.unwrap();
    assert_eq!(run_job(&first.urls()).await, Once::AlreadyRan);
}

#[tokio::test]
async fn retired_node_names_the_database_and_prefix_of_its_successors() {
    let (old, new) = (Fleet::start(1), Fleet::start(1));
    let _outcome = run_job(&old.urls()).await;
    let in_database = [format!("{}/3", new[0].url())];
    let current = || builder(&in_database).key_prefix("other:");
    current().prepare_reset(builder(&old.urls())).await.unwrap().apply().await.unwrap();
    let successors = format!("{}/3 with key_prefix \"other:\"", new[0].addr());
    let refusal = builder(&old.urls()).connect().await.unwrap_err().to_string();
    assert!(refusal.contains(&successors) && refusal.contains("copying the config"), "{refusal}");
    for (urls, prefix) in [(&new.urls()[..], "other:"), (&in_database, "quorumlock:")] {
        let stray = || builder(urls).key_prefix(prefix);
        stray().connect().await.unwrap().acquire("a").await.unwrap().release().await.unwrap();
        let error = builder(&old.urls()).prepare_reset(stray()).await.unwrap_err();
        assert_matches!(error, ResetError::Unconfirmed { .. }, "{error}");
        assert!(error.to_string().contains(&successors), "{error}");
    }
    drop(builder(&old.urls()).prepare_reset(current()).await.unwrap());
}

#[tokio::test]
#[ignore = "slow"]
async fn move_back_from_a_lost_fleet_names_the_way_out() {
    let (first, second) = (Fleet::start(1), Fleet::start(1));
    let _outcome = run_job(&first.urls()).await;
    move_fleet(&first.urls(), &second.urls()).await.unwrap();
    let options = ["--from", &second[0].url(), "--yes"];
    second[0].restart();
    assert_reset(&first, &options, 64, "cannot confirm that the old list replaced");
    second[0].kill();
    assert_reset(&first, &options, 64, &format!("delete the key {MARKER}"));
    first[0].command(&["DEL", MARKER]);
    drop(builder(&first.urls()).prepare_reset(builder(&second.urls())).await.unwrap());
}

#[tokio::test]
#[ignore = "slow"]
async fn interrupted_reset_is_repeated_with_the_same_lists() {
    let fleet = Fleet::start(3);
    let urls = fleet.urls();
    let (old, new) = (&urls[..2], &urls[1..]);
    let _outcome = run_job(old).await;
    // The last node accepts markers, but no job records.
    fleet[2].ok(&["ACL", "SETUSER", "default", "resetkeys", "~*:marker", "~*:max", "~*:waited"]);
    let interrupted = move_fleet(old, new).await;
    assert_matches!(interrupted, Err(ResetError::Node { .. }));
    fleet[2].ok(&["ACL", "SETUSER", "default", "allkeys"]);
    let refusal = builder(new).connect().await.unwrap_err().to_string();
    assert!(refusal.contains("repeat it with the same arguments"), "{refusal}");
    let partial = move_fleet(new, new).await;
    assert_matches!(partial, Err(ResetError::Unfinished { .. }));
    move_fleet(old, new).await.unwrap();
    assert_eq!(run_job(new).await, Once::AlreadyRan);
}

#[tokio::test]
async fn reset_from_the_wrong_database_changes_nothing() {
    let (old, new) = (Fleet::start(1), Fleet::start(1));
    let in_database = [format!("{}/2", old[0].url())];
    let _outcome = run_job(&in_database).await;
    assert_reset(&new, &["--from", &old[0].url(), "--yes"], 64, "database number");
    assert_reset(&new, &["--yes"], 64, "--from");
    assert_eq!([old[0].keys(), new[0].keys()], [[""; 0]; 2]);
    move_fleet(&in_database, &old.urls()).await.unwrap();
    assert_eq!(run_job(&old.urls()).await, Once::AlreadyRan);
}

#[tokio::test]
async fn reset_detects_a_lock_that_is_released_during_its_wait() {
    let raw = LockerBuilder::raw_lock_keys;
    let plain: fn(LockerBuilder) -> LockerBuilder = std::convert::identity;
    let cases =
        [(plain, true, false), (plain, true, true), (plain, false, false), (raw, false, false)];
    for (mode, is_fenced, is_earlier_release) in cases {
        let fleet = Fleet::start(1);
        let builder = || mode(builder(&fleet.urls()));
        let locker = builder().new_fleet().connect().await.unwrap();
        let lock_briefly = async || {
            if is_fenced {
                locker.acquire_fenced("a").await.unwrap().release().await.ok();
            } else {
                locker.acquire("a").await.unwrap().release().await.ok();
            }
            eventually_async("the release", LIMIT, || {
                !fleet[0].exists("quorumlock:lock:a") && !fleet[0].exists("a")
            })
            .await;
        };
        lock_briefly().await;
        let mut reset = Box::pin(builder().prepare_reset(builder()).await.unwrap().apply());
        // The reset is not polled during the job, so its wait cannot end first.
        tokio::select! {
            result = &mut reset => panic!("{result:?}"),
            () = until_watched(&fleet[0]) => {}
        }
        let watched = fleet[0].get(MARKER).unwrap();
        lock_briefly().await;
        if is_earlier_release {
            // Its clients leave the marker unchanged.
            fleet[0].set_raw(MARKER, &watched, None);
        }
        let result = reset.await;
        assert_matches!(result, Err(ResetError::Changed { .. }));
        lock_briefly().await;
    }
}

#[tokio::test]
async fn reset_does_not_overwrite_a_concurrent_change() {
    let (old, new) = (Fleet::start(1), Fleet::start(1));
    let _outcome = run_job(&old.urls()).await;
    let (from, to) = (old.urls(), new.urls());
    let mut reset = Box::pin(move_fleet(&from, &to));
    // Pauses the reset between its writes to the new and the old node.
    let suspended =
        poll_fn(|_| if new[0].exists(MARKER) { Poll::Ready(()) } else { Poll::Pending });
    tokio::select! {
        biased;
        () = suspended => {}
        result = &mut reset => panic!("{result:?}"),
    }
    let changed = format!("{}\nof another reset", old[0].get(MARKER).unwrap());
    old[0].set_raw(MARKER, &changed, None);
    let result = reset.await;
    assert_matches!(result, Err(ResetError::Changed { .. }));
    assert_eq!(old[0].get(MARKER), Some(changed));
}

#[tokio::test]
async fn client_refuses_a_retired_node_that_restarts_empty() {
    let (old, new) = (Fleet::start(1), Fleet::start(1));
    let forgotten = builder(&old.urls()).connect().await.unwrap();
    let is_refused = || matches!(forgotten.nodes()[0].state, NodeState::Refused { .. });
    move_fleet(&old.urls(), &new.urls()).await.unwrap();
    eventually_async("the refusal", LIMIT, is_refused).await;
    old[0].restart();
    let inspections = || old[0].calls("get");
    eventually_async("several inspections", LIMIT, || inspections() >= 12 && is_refused()).await;
    let error = forgotten.try_acquire("a").await.unwrap_err().to_string();
    assert!(error.contains("was retired by a fleet reset"), "{error}");
    assert_eq!(old[0].keys(), [""; 0]);

    move_fleet(&new.urls(), &old.urls()).await.unwrap();
    eventually_async("the node to vote again", LIMIT, || forgotten.is_ready()).await;
}

#[test]
fn given_prefix_is_not_dropped_for_the_old_config_file() {
    let (old, new, folder) = (Fleet::start(1), Fleet::start(1), tempfile::tempdir().unwrap());
    start_fleet(&old[0].url());
    let file = folder.path().join("old.toml");
    std::fs::write(&file, format!("nodes = [{:?}]", old[0].url())).unwrap();

    let options = ["--yes", "--key-prefix", "a:", "--from-config", file.to_str().unwrap()];
    assert_reset(&new, &options, 64, "set key_prefix in");
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_client_of_a_longer_list_does_not_block_the_reset() {
    let new = Fleet::start(5);
    let old = new[0].url();
    assert_eq!(run_job(std::slice::from_ref(&old)).await, Once::Ran(()));

    // The client marks two of the added servers before the old one replies.
    for node in [0, 3, 4] {
        new[node].freeze();
    }
    let refused = builder(&new.urls()).ttl(30 * TTL).max_ttl(30 * TTL).connect_lazy().unwrap();
    eventually("markers", LIMIT, || new[1].get(MARKER).and(new[2].get(MARKER)).is_some());
    new[0].thaw();
    let is_refused = |node: usize| matches!(refused.nodes()[node].state, NodeState::Refused { .. });
    eventually("the refusal", LIMIT, || (0..3).all(is_refused));
    refused.shutdown().await;
    for node in [3, 4] {
        new[node].thaw();
    }

    builder(&new.urls()).prepare_reset(builder(&[old])).await.map(drop).unwrap();
}

#[tokio::test]
async fn doctor_fails_after_a_change_that_no_client_could_detect() {
    let new = Fleet::start(3);
    assert_eq!(run_job(&[new[0].url()]).await, Once::Ran(()));
    new[0].freeze();
    assert_eq!(run_job(&new.urls()).await, Once::Ran(()));
    new[0].thaw();

    let output = run(&new, &["doctor"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(text(&output.stdout).contains("a different node list"), "{output:?}");
}
