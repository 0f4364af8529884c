//! Calls a store from several threads at once, because a method without an `await` is atomic within one task.
//!
//! The suite may run with tokio's clock paused. If that clock advances during a race, the store
//! counts as *simulated*: it waits on timers, which already interleave its calls.

use std::{
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker},
    time::{self, Duration},
};

use futures::future::{BoxFuture, join_all};
use tokio::{
    sync::Notify,
    task::spawn_blocking,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

/// Spans many time slices, so that threads also interleave on one core.
const MIN_DURATION: Duration = Duration::from_secs(1);
const MIN_WRITES: u32 = 40;

/// One round of a thread, on its own connection and the shared state. Returns whether it wrote.
pub(super) type Step<S, T> = for<'a> fn(&'a S, &'a T) -> BoxFuture<'a, bool>;

/// Calls each step in a loop on a separate thread, with the store connection that it is paired
/// with. A step is a function that uses the store and `state`, and returns whether it wrote.
///
/// Returns once the steps have made [`MIN_WRITES`] writes in total and, unless the store is
/// simulated, [`MIN_DURATION`] of real time has passed.
pub(super) async fn race<S, T>(steps: Vec<(S, Step<S, T>)>, state: &Arc<T>)
where
    S: Send + Sync + 'static,
    T: Send + Sync + 'static,
{
    let writes = Arc::new(AtomicU32::new(0));

    // Stops the threads if a step panics or this future is dropped.
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();

    let timer = RaceTimer::start().await;
    let threads = steps.into_iter().map(|(store, step)| {
        let state = Arc::clone(state);
        let writes = Arc::clone(&writes);
        let stop = stop.clone();
        poll_on_threads(Box::pin(async move {
            while !stop.is_cancelled() {
                if writes.load(SeqCst) >= MIN_WRITES && timer.has_run_long_enough() {
                    break;
                }
                let has_written = step(&store, &state).await;
                writes.fetch_add(has_written.into(), SeqCst);
                if !has_written {
                    timer.let_paused_clock_advance().await;
                }
            }
        }))
    });
    join_all(threads).await;
}

/// Times a race on both tokio's clock and the real one.
#[derive(Clone, Copy)]
struct RaceTimer {
    tokio_start: Instant,
    real_start: time::Instant,
    is_tokio_paused: bool,
}

impl RaceTimer {
    async fn start() -> Self {
        let tokio_start = Instant::now();
        let real_start = time::Instant::now();

        // A blocking task takes no time on tokio's clock only if that is paused.
        spawn_blocking(|| ()).await.unwrap();
        Self { tokio_start, real_start, is_tokio_paused: tokio_start.elapsed().is_zero() }
    }

    fn has_run_long_enough(self) -> bool {
        // If the paused clock advances, the store is a simulation that waits on timers. Those
        // already interleave the calls, so the race needs no minimum duration.
        let is_simulated = self.is_tokio_paused && !self.tokio_start.elapsed().is_zero();
        is_simulated || self.real_start.elapsed() >= MIN_DURATION
    }

    /// Sleeps briefly so that the writers' timers can fire, because a paused clock only advances
    /// while all threads wait.
    ///
    /// Does nothing during the first [`MIN_DURATION`]. Advancing the clock then would make any store
    /// count as simulated, and end the race too soon.
    async fn let_paused_clock_advance(self) {
        if self.real_start.elapsed() >= MIN_DURATION {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Runs each poll as a blocking task, and propagates its panic.
///
/// tokio advances paused time only while no blocking task runs. One task for the whole future would
/// therefore stall the store's timers, and a plain thread would let every timeout elapse at once.
async fn poll_on_threads(mut future: BoxFuture<'static, ()>) {
    let woken = Arc::new(Woken(Notify::new()));
    loop {
        let waker = Waker::from(Arc::clone(&woken));
        let poll = move || (future.as_mut().poll(&mut Context::from_waker(&waker)), future);
        match spawn_blocking(poll).await {
            Ok((Poll::Ready(()), _)) => return,
            Ok((Poll::Pending, pending)) => future = pending,
            Err(error) => resume_unwind(error.into_panic()),
        }
        woken.0.notified().await;
    }
}
