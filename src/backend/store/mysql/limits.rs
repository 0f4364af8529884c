//! Divides the store's 17 connections among its calls.
//!
//! The client makes many more calls at once, so that batches can form. Only *general* connections
//! wait for a locked entry, so blocked rows cannot stop batches, reads or probes.

use std::{collections::BTreeSet, time::Duration};

use tokio::{
    sync::{Notify, Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

use crate::{
    backend::store::demand::Urgency,
    runtime::{Clock, Mutex},
};

const GENERAL: usize = 10;
const FOR_UPDATE_BATCHES: usize = 4;
const FOR_READS: usize = 2;
const FOR_PROBES: usize = 1;
/// How many general connections the calls with [`Priority::Low`] may use.
const LOW_PRIORITY: usize = 8;
/// How many general connections all calls other than renewals may use.
const NON_RENEWAL: usize = 9;
/// Updates are batched once this many general connections are in use.
const BUSY_FROM: usize = 3;

/// A call then also accepts a general connection, because those reserved for it may be unresponsive.
const RESERVED_WAIT: Duration = Duration::from_millis(500);
/// Half of the client's timeout. A write that starts later could time out with an unknown outcome.
const WRITE_WAIT: Duration = Duration::from_millis(1_500);

/// Returns the urgency of a call that starts now, and has the client's usual timeout.
pub(super) fn ordinary_call() -> Urgency {
    Urgency::Until(Clock::System.now().plus(WRITE_WAIT))
}

/// The right to use one connection. The semaphores are never closed, so it is always `Some`.
type Permit<'a> = Option<SemaphorePermit<'a>>;

#[derive(Clone, Copy)]
pub(super) enum Priority {
    /// New locks and scans, which must not crowd out the writes of holders.
    Low,
    Normal,
    /// Has a connection even if all other writes are blocked, because not every renewal can be batched.
    Renewal,
}

pub(super) struct Limits {
    general: Semaphore,
    non_renewal: Semaphore,
    low_priority: Semaphore,
    update_batches: Semaphore,
    reads: Semaphore,
    probes: Semaphore,
    /// The keys that have an unbatched write in progress.
    writing: Mutex<BTreeSet<String>>,
    write_ended: Notify,
}

pub(super) struct GeneralPermit<'a> {
    _general: Permit<'a>,
    _non_renewal: Permit<'a>,
    _low_priority: Permit<'a>,
}

/// Makes other unbatched writes of a key wait, so that a blocked row occupies only one connection.
pub(super) struct KeyGuard<'a> {
    limits: &'a Limits,
    key: &'a str,
}

impl Limits {
    pub(super) fn new() -> Self {
        Self {
            general: Semaphore::new(GENERAL),
            non_renewal: Semaphore::new(NON_RENEWAL),
            low_priority: Semaphore::new(LOW_PRIORITY),
            update_batches: Semaphore::new(FOR_UPDATE_BATCHES),
            reads: Semaphore::new(FOR_READS),
            probes: Semaphore::new(FOR_PROBES),
            writing: Mutex::default(),
            write_ended: Notify::new(),
        }
    }

    pub(super) fn is_busy_writing(&self) -> bool {
        self.general.available_permits() <= GENERAL - BUSY_FROM
    }

    pub(super) fn is_busy_reading(&self) -> bool {
        self.reads.available_permits() == 0
    }

    pub(super) async fn update_batch(&self) -> Permit<'_> {
        self.reserved(&self.update_batches).await
    }

    pub(super) async fn read(&self) -> Permit<'_> {
        self.reserved(&self.reads).await
    }

    pub(super) async fn probe(&self) -> Permit<'_> {
        self.reserved(&self.probes).await
    }

    pub(super) async fn scan(&self) -> GeneralPermit<'_> {
        self.general(Priority::Low).await
    }

    /// Admits an unbatched write, or refuses it after [`WRITE_WAIT`].
    pub(super) async fn write<'a>(
        &'a self,
        key: &'a str,
        priority: Priority,
    ) -> Option<(GeneralPermit<'a>, KeyGuard<'a>)> {
        let admission = async {
            let guard = self.lock_key(key).await;
            (self.general(priority).await, guard)
        };
        timeout(WRITE_WAIT, admission).await.ok()
    }

    async fn general(&self, priority: Priority) -> GeneralPermit<'_> {
        let low_priority = match priority {
            Priority::Low => self.low_priority.acquire().await.ok(),
            Priority::Normal | Priority::Renewal => None,
        };
        let non_renewal = match priority {
            Priority::Low | Priority::Normal => self.non_renewal.acquire().await.ok(),
            Priority::Renewal => None,
        };
        let general = self.general.acquire().await.ok();
        GeneralPermit { _general: general, _non_renewal: non_renewal, _low_priority: low_priority }
    }

    async fn reserved<'a>(&'a self, reserved: &'a Semaphore) -> Permit<'a> {
        let general = async {
            sleep(RESERVED_WAIT).await;
            self.general.acquire().await
        };
        tokio::select! {
            biased;
            permit = reserved.acquire() => permit.ok(),
            permit = general => permit.ok(),
        }
    }

    async fn lock_key<'a>(&'a self, key: &'a str) -> KeyGuard<'a> {
        loop {
            // Created before the check, so that a write that ends in between is not missed.
            let ended = self.write_ended.notified();
            if self.writing.lock().insert(key.to_owned()) {
                return KeyGuard { limits: self, key };
            }
            ended.await;
        }
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        self.limits.writing.lock().remove(self.key);
        self.limits.write_ended.notify_waiters();
    }
}
