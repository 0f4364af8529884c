//! Durations that the test suites share, and checks of deadlines in real time.

use std::time::Duration;

pub const MS: fn(u64) -> Duration = Duration::from_millis;
pub const SECS: fn(u64) -> Duration = Duration::from_secs;
pub const SECOND: Duration = Duration::from_secs(1);
pub const MINUTE: Duration = Duration::from_secs(60);
pub const HOUR: Duration = Duration::from_secs(3_600);

/// Bounds a wait that is expected to succeed. Only a failing test waits this long.
pub const LIMIT: Duration = Duration::from_secs(20);
/// Half the default TTL. Bounds a wait whose condition would also be met by an expiry or by the end
/// of a quarantine.
pub const HALF_TTL: Duration = Duration::from_secs(5);
/// A node timeout that a healthy server meets on a busy machine.
pub const GENEROUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before a condition is evaluated again, after a wait of `elapsed` so far.
///
/// Most conditions query a server, so long waits poll less often to leave the CPU to other tests.
pub fn poll_interval(elapsed: Duration) -> Duration {
    (elapsed / 50).clamp(MS(2), MS(10))
}

/// Repeats a scenario until it meets its deadline in real time, at most four times.
///
/// A stall of the machine can make any one round late, but a wrong deadline makes all of them late.
/// `round` returns an error for a result that a stall can cause. A panic is not retried.
pub async fn assert_meets_deadline(round: impl AsyncFn() -> Result<(), String>) {
    let mut misses = Vec::new();
    while let Err(miss) = round().await {
        misses.push(miss);
        assert!(misses.len() < 4, "every round was late: {misses:#?}");
    }
}
