//! Durations that the test suites share, and checks of deadlines in real time.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use crate::summary;

pub const MS: fn(u64) -> Duration = Duration::from_millis;
pub const SECS: fn(u64) -> Duration = Duration::from_secs;
pub const SECOND: Duration = Duration::from_secs(1);
pub const MINUTE: Duration = Duration::from_mins(1);
pub const HOUR: Duration = Duration::from_hours(1);

/// Bounds a wait that is expected to succeed. Only a failing test waits this long.
pub const LIMIT: Duration = Duration::from_secs(20);
/// Half the default TTL. Bounds a wait whose condition would also be met by an expiry or by the end
/// of a quarantine.
pub const HALF_TTL: Duration = Duration::from_secs(5);
/// A node timeout that a healthy server meets although the machine pauses for 3 s. It fits a TTL of 4 s.
pub const GENEROUS_TIMEOUT: Duration = Duration::from_millis(3_900);

/// The pause before a condition is evaluated again, after a wait of `elapsed` so far.
///
/// Most conditions query a server, so long waits poll less often to leave the CPU to other tests.
pub fn poll_interval(elapsed: Duration) -> Duration {
    (elapsed / 50).clamp(MS(2), MS(10))
}

/// A request passes through several threads and processes, so their waits add up.
const STALL_WINDOW: Duration = Duration::from_millis(200);
/// The default node timeout of a Redis quorum, which is the shortest time limit in the tests.
const MIN_STALL: Duration = Duration::from_millis(50);
const MAX_ROUNDS: usize = 4;

/// Runs `work`, and also returns the machine's worst stall meanwhile: the longest time that a thread
/// spent waiting for a core within one [`STALL_WINDOW`].
pub async fn measure_stall<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let (stop, stopped) = mpsc::channel::<()>();
    let mut woken = Instant::now();
    let probe = thread::spawn(move || {
        let mut worst = Duration::ZERO;
        let mut window = (woken, Duration::ZERO);
        loop {
            let is_running = stopped.recv_timeout(MS(10)) == Err(RecvTimeoutError::Timeout);
            // The scheduler favours a thread that has slept, so let the others go first.
            thread::yield_now();
            let late = woken.elapsed().saturating_sub(MS(10));
            woken = Instant::now();

            let (window_start, lost) = &mut window;
            *lost += late;
            worst = worst.max(*lost);
            if window_start.elapsed() >= STALL_WINDOW {
                window = (woken, Duration::ZERO);
            }
            if !is_running {
                return worst;
            }
        }
    });

    let output = work.await;
    drop(stop);
    (output, probe.join().unwrap())
}

/// Runs a scenario that must meet a deadline in real time, and repeats it only after a measured stall.
///
/// `round` returns an error for a result that a stall can cause. It must panic instead for a result
/// about safety, which is never repeated. `tests/run` lists the repeats at its end.
pub async fn assert_meets_deadline(mut round: impl AsyncFnMut() -> Result<(), String>) {
    for _ in 0..MAX_ROUNDS {
        let (Err(miss), worst) = measure_stall(round()).await else { return };
        assert!(
            worst >= MIN_STALL,
            "late, although the machine only stalled for {worst:?}: {miss}"
        );
        let note = format!("after a stall of {worst:.0?}: {:.200}", miss.replace('\n', " "));
        summary::append("QUORUMLOCK_REPEATS", &note);
    }
    panic!("the machine stalled in each of {MAX_ROUNDS} rounds");
}
