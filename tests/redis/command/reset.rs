//! `quorumlock fleet reset`.

use std::{process::Output, time::Duration};

use quorumlock::{FleetReset, Locker, LockerBuilder, Once, ResetError};
use tokio::time::Instant;

use super::{run, text};
use crate::support::Fleet;

const TTL: Duration = Duration::from_secs(2);
const MARKER: &str = "quorumlock:marker";

fn builder(urls: &[String]) -> LockerBuilder {
    Locker::builder().urls(&urls.join(",")).ttl(TTL)
}

async fn run_job(urls: &[String]) -> Once<()> {
    let locker: Locker = builder(urls).connect().await.unwrap();
    let once = locker.once("job", Duration::from_secs(3600), async |_| Ok::<(), ()>(())).await;
    locker.shutdown().await;
    once.unwrap()
}

#[track_caller]
fn assert_reset(new: &Fleet, options: &[&str], status: i32, message: &str) {
    let output: Output = run(new, &[&["fleet", "reset"], options].concat());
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
        old.iter().skip(2).for_each(crate::support::Server::kill);
        let from: String = old.urls().join(",");
        assert_reset(&new, &["--from", &from], 64, "--yes");
        assert_eq!(new[0].keys(), [""; 0]);

        let started: Instant = Instant::now();
        let message: &str = if old_size == 3 { "is unreachable" } else { "waiting" };
        assert_reset(&new, &["--from", &from, "--yes"], 0, message);
        assert!(started.elapsed() > TTL);
        let locker: Locker = builder(&new.urls()).existing_fleet().connect().await.unwrap();
        assert!(locker.is_ready());
        assert!(locker.acquire_fenced("a").await.unwrap().token().get() > ahead_of_the_clock);
        assert_eq!(run_job(&new.urls()).await, Once::AlreadyRan);
        let refusal: String = builder(&old.urls()).connect().await.unwrap_err().to_string();
        assert!(refusal.contains("was retired by a fleet reset; use the new"), "{refusal}");
    }
}

#[tokio::test]
async fn reset_adds_nodes_and_clears_the_recorded_ttl() {
    let fleet: Fleet = Fleet::start(3);
    run_job(&fleet.urls()[..2]).await;
    assert!(fleet[0].get(MARKER).unwrap().contains("longest_ttl_ms: 2000"));
    let partial = builder(&fleet.urls()[1..]).prepare_reset(builder(&fleet.urls()[1..])).await;
    assert!(matches!(partial, Err(ResetError::UnlistedNodes { .. })), "{partial:?}");
    assert_reset(&fleet, &["--yes"], 0, "waiting 2.0s");
    assert_reset(&fleet, &["--yes"], 0, "waiting 1.0s");
    assert_eq!(run_job(&fleet.urls()).await, Once::AlreadyRan);
    fleet[2].kill();
    assert_reset(&fleet, &["--yes"], 69, &fleet[2].addr());
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_refuses_a_fleet_that_is_in_use() {
    for mode in [std::convert::identity, LockerBuilder::raw_lock_keys] {
        let fleet: Fleet = Fleet::start(1);
        fleet[0].set_raw("session", "application data", Some(100 * TTL));
        let builder = || mode(builder(&fleet.urls()));
        let locker: Locker = builder().new_fleet().connect().await.unwrap();
        let marker: Option<String> = fleet[0].get(MARKER);
        let prepare = || builder().prepare_reset(builder());
        let plans: (FleetReset, FleetReset) = (prepare().await.unwrap(), prepare().await.unwrap());
        let guard = locker.acquire_fenced("a").await.unwrap();
        assert!(matches!(prepare().await, Err(ResetError::Held { .. })));
        assert!(matches!(plans.0.apply().await, Err(ResetError::Held { .. })));
        guard.release().await.unwrap();
        assert!(matches!(plans.1.apply().await, Err(ResetError::Changed { .. })));
        assert_eq!(fleet[0].get(MARKER), marker);
    }
}

#[tokio::test]
async fn reset_checks_for_locks_after_retiring_the_old_nodes() {
    let (old, new) = (Fleet::start(1), Fleet::start(1));
    run_job(&old.urls()).await;
    old[0].ok(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    assert_reset(&new, &["--from", &old[0].url(), "--yes"], 0, "waiting");
    // The newest command comes first, and only markers are written with EVAL.
    let log: String = format!("{:?}", old[0].command(&["SLOWLOG", "GET", "128"]));
    let (after_retiring, _) = log.split_once("\"EVAL\"").unwrap();
    assert!(after_retiring.contains("quorumlock:lock:*"), "{log}");
}
