//! Clients that meet a quarantine, on any backend that has one.

use std::{
    process::{Command, Stdio},
    time::Duration,
};

use quorumlock::{AcquireError, LockOptions, Locker, LockerBuilder, NodeState, OptionsError};
use tokio::time::Instant;

use crate::{
    futures::eventually_async,
    timing::{LIMIT, MINUTE, SECS},
};

/// Connects, but does not wait for a quarantine to end.
pub async fn connect_despite_quarantine(builder: LockerBuilder) -> Locker {
    let locker = builder.connect_lazy().unwrap();
    locker.wait_until_connected(LIMIT).await.unwrap();
    locker
}

/// Returns when a new holder's lock ends. The holder then disconnects, so that it cannot report a data loss.
async fn hold(settings: LockerBuilder) -> Instant {
    let holder = settings.new_fleet().connect_timeout(LIMIT).connect().await.unwrap();
    holder.wait_until_ready().await.unwrap();
    let guard = holder.acquire("orders:42").await.unwrap();
    let valid_until = Instant::now() + guard.remaining();
    holder.shutdown().await;
    valid_until
}

/// Asserts that a new client gets no lock after `lose_data` until an earlier holder's validity has ended.
/// `settings` names only the servers. Takes about 20 s.
pub async fn assert_exclusive_after_data_loss(
    settings: impl Fn() -> LockerBuilder,
    lose_data: impl AsyncFn(),
) {
    for rival_ttl in [SECS(10), SECS(2)] {
        let valid_until = hold(settings()).await;
        lose_data().await;

        let rival = settings().ttl(rival_ttl).connect_timeout(LIMIT).connect().await.unwrap();
        assert!(rival.is_ready(), "`connect` has not waited: {rival:?}");
        let _granted = rival.acquire("orders:42").await.unwrap();
        let overlap = valid_until.saturating_duration_since(Instant::now());
        assert_eq!(overlap, Duration::ZERO, "two holders, with a rival's TTL of {rival_ttl:?}");
        rival.shutdown().await;
    }
}

/// Asserts that a TTL of 60 s needs `max_ttl`, with which the quarantine after `lose_data` covers it.
pub async fn assert_long_ttl_needs_max_ttl(
    settings: impl Fn() -> LockerBuilder,
    lose_data: impl AsyncFn(),
) {
    let default = settings().new_fleet().connect_timeout(LIMIT).connect().await.unwrap();
    let refused = default.with_options(LockOptions::new().ttl(MINUTE)).acquire("orders:42").await;
    let too_long = OptionsError::TtlTooLong { ttl: MINUTE, max_ttl: SECS(10) };
    assert_eq!(refused.unwrap_err(), AcquireError::Options(too_long));
    default.shutdown().await;

    let valid_until = hold(settings().ttl(MINUTE).max_ttl(MINUTE)).await;
    lose_data().await;
    let rival = settings().max_ttl(MINUTE).connect_lazy().unwrap();
    until_quarantined_beyond(&rival, valid_until).await;
}

/// Waits until all nodes are in a quarantine that lasts beyond `time`.
pub async fn until_quarantined_beyond(locker: &Locker, time: Instant) {
    let lasts =
        |state| matches!(state, NodeState::Quarantined { until: Some(end), .. } if end > time);
    let are_all_quarantined = || locker.nodes().into_iter().all(|node| lasts(node.state));
    eventually_async("a quarantine that outlasts the lock", LIMIT, are_all_quarantined).await;
}

/// Asserts that `status` succeeds on the unused servers `nodes`, and that `run -n` succeeds there without
/// output for cron to mail, with and without `--once-per`. `binary` is the CLI. Takes about 10 s.
pub fn assert_first_runs_wait(binary: &str, nodes: &str) {
    let start = |args: &[&str]| {
        let mut command = Command::new(binary);
        command.env("QUORUMLOCK_NODES", nodes).args(args);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let status = start(&["status"]).wait_with_output().unwrap();
    assert!(status.status.success(), "{status:?}");

    let plain = start(&["run", "-n", "plain", "true"]);
    let once = start(&["run", "-n", "--once-per", "1h", "once", "true"]);
    for run in [plain, once] {
        let output = run.wait_with_output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
}
