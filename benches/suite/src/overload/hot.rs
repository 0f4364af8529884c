//! Calls that all need one lock.

use std::time::Duration;

use quorumlock::{LockOptions, RunError};
use tokio::time::{sleep, timeout};

use crate::locker::{AnyLocker, RETRY, TTL};

const NAME: &str = "hot";
const WORK: Duration = Duration::from_millis(20);
const SHORT_WAIT: Duration = Duration::from_millis(800);

#[derive(Clone, Copy)]
pub enum Hot {
    Wait,
    WaitBriefly,
    Try,
}

impl Hot {
    pub const ALL: [Self; 3] = [Self::Wait, Self::WaitBriefly, Self::Try];

    /// The calls per second.
    pub fn offered(self) -> u32 {
        match self {
            Self::Wait | Self::WaitBriefly => 135,
            Self::Try => 3_000,
        }
    }

    pub fn setting(self) -> String {
        let manner = match self {
            Self::Wait => "which wait until they give up",
            Self::WaitBriefly => "which wait for 800 ms",
            Self::Try => "which skip the work if the lock is held",
        };
        format!("One name: {}, {manner}", super::setting(self.offered()))
    }

    /// Returns whether the work has run to its end.
    pub async fn call(self, client: &AnyLocker) -> bool {
        match client {
            AnyLocker::Ours(locker) => self.call_ours(locker).await,
            AnyLocker::Rslock(manager) => self.call_rslock(manager.clone()).await,
            _ => false,
        }
    }

    async fn call_ours(self, locker: &quorumlock::Locker) -> bool {
        let work = async |_: &_| {
            sleep(WORK).await;
            Ok::<_, RunError>(())
        };
        match self {
            Self::Wait => locker.run(NAME, work).await.is_ok(),
            Self::WaitBriefly => {
                let options = LockOptions::new().wait_timeout(SHORT_WAIT);
                locker.with_options(options).run(NAME, work).await.is_ok()
            }
            Self::Try => locker.try_run(NAME, work).await == Ok(Some(())),
        }
    }

    /// rslock keeps the keys of a cancelled call for the TTL. Each attempt therefore runs in its own
    /// task, which continues with the work and the release.
    async fn call_rslock(self, mut manager: rslock::LockManager) -> bool {
        manager.set_retry(1, Duration::ZERO);
        let attempt = async || {
            let manager = manager.clone();
            let task = tokio::spawn(async move {
                let Ok(lock) = manager.lock(NAME.as_bytes(), TTL).await else { return false };
                sleep(WORK).await;
                lock.release().await;
                true
            });
            // The end of the runtime cancels the task.
            task.await.unwrap_or(false)
        };
        let repeat = async {
            while !attempt().await {
                sleep(rand::random_range(Duration::ZERO..RETRY)).await;
            }
            true
        };
        match self {
            Self::Wait => repeat.await,
            Self::WaitBriefly => timeout(SHORT_WAIT + WORK, repeat).await.unwrap_or(false),
            Self::Try => attempt().await,
        }
    }
}
