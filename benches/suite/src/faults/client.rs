//! A client of one library, which runs work in the way that the library's documentation recommends.

use std::{
    thread,
    time::{Duration, Instant},
};

use distributed_lock_core::traits::LockHandle;
use quorumlock::{FencedGuard, Locker, RunError};
use tokio::{
    runtime::{Builder, Runtime},
    time::{sleep, timeout},
};

use super::history::History;
use crate::locker::{AnyLocker, Held, Kind, TTL};

/// After this time, a client gives up on a request.
pub const LIMIT: Duration = Duration::from_secs(20);
const PROBE_PERIOD: Duration = Duration::from_millis(250);

/// What a holder does between its read and its write.
#[derive(Clone, Copy)]
pub enum Work {
    Await(Duration),
    /// Blocks the client's only thread, which stops its renewals as a frozen process would.
    Freeze(Duration),
}

/// Stands for one process. Its tasks only run during a call of one of its methods.
pub struct Client<'a> {
    locker: AnyLocker,
    runtime: Runtime,
    /// The lock that all clients of this library request.
    name: &'static str,
    history: &'a History,
}

impl<'a> Client<'a> {
    /// Connects with a TTL of 10 s. quorumlock has its default settings.
    pub fn connect(kind: Kind, urls: &[String], history: &'a History) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let locker = runtime.block_on(async {
            match kind {
                Kind::Ours => Ok(AnyLocker::Ours(Locker::open(&urls.join(",")).await?)),
                _ => AnyLocker::connect(kind, urls, TTL).await,
            }
        });
        Self { locker: locker.expect("a client"), runtime, name: kind.name(), history }
    }

    /// Opens the connections that a library makes only on first use.
    pub fn warm_up(&self) {
        self.runtime
            .block_on(self.locker.pair(&format!("warm-up of {}", self.name)))
            .expect("a free lock");
    }

    /// Updates the counter under the lock, and returns how long it waited for the lock.
    pub fn update(&self, work: Work) -> Duration {
        let started = Instant::now();
        let mut wait = LIMIT;
        let mut has_written = false;
        let update = async |token| {
            wait = started.elapsed();
            let section = self.history.read(token);
            match work {
                Work::Await(time) => sleep(time).await,
                Work::Freeze(time) => thread::sleep(time),
            }
            section.write();
            has_written = true;
        };
        self.run_under_lock(self.name, update);

        if !has_written {
            self.history.record_failure();
        }
        wait
    }

    /// Updates the counter repeatedly, and records each wait.
    pub fn contend(&self, work: Work, until: Instant) {
        while Instant::now() < until {
            self.history.record_wait(self.update(work));
        }
    }

    /// Requests free locks while `goes_on` returns `true`, and records each wait.
    pub fn probe(&self, goes_on: impl Fn() -> bool) {
        for turn in (0..u64::MAX).take_while(|_| goes_on()) {
            let started = Instant::now();
            let mut wait = LIMIT;
            self.run_under_lock(&format!("{}-{turn}", self.name), async |_| {
                wait = started.elapsed();
            });
            self.history.record_wait(wait);
            self.runtime.block_on(async { sleep(PROBE_PERIOD).await });
        }
    }

    /// Waits for the lock, and runs `work` with its token. Each library renews the lock, and cancels
    /// the work when it detects a loss.
    fn run_under_lock(&self, name: &str, work: impl AsyncFnOnce(u64)) {
        let locked = async {
            match &self.locker {
                AnyLocker::Ours(locker) => run(locker, name, work).await,
                AnyLocker::Rslock(manager) => {
                    manager.using(name.as_bytes(), TTL, async || work(0).await).await.ok();
                }
                locker => {
                    let Ok(Held::Distributed(handle)) = locker.acquire(name).await else { return };
                    let mut lost = handle.lost_token().clone();
                    tokio::select! {
                        _ = lost.changed() => {}
                        () = work(0) => {}
                    }
                    handle.release().await.ok();
                }
            }
        };
        self.runtime.block_on(async { timeout(LIMIT, locked).await.ok() });
    }
}

async fn run(locker: &Locker, name: &str, work: impl AsyncFnOnce(u64)) {
    let fenced = async |guard: &FencedGuard| {
        work(guard.token().into()).await;
        Ok::<_, RunError>(())
    };
    locker.run(name, fenced).await.ok();
}
