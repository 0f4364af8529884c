//! Tracks every owner ID that may have a lease or a queue position on the server, until its release is confirmed.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::Notify,
    task::unconstrained,
    time::{sleep, timeout},
};

use super::{
    pool::{Call, Pool, RETRY_DELAY, Reply},
    sql::Bytea,
};
use crate::{
    backend::{
        abandoned::Abandoned,
        leased::outage::{Evidence, RetryKind},
        telemetry::exit_log::ExitLog,
    },
    runtime::{Backoff, Mutex, MutexGuard, RandomSource},
    types::{NodeFailure, OwnerId, TicketId},
};

/// How long a background release is retried.
const RELEASE_TIMEOUT: Duration = Duration::from_mins(1);
const RELEASE_BACKOFF: Backoff = Backoff { first: RETRY_DELAY, cap: Duration::from_millis(500) };

type ByOwner = BTreeMap<OwnerId, Entry>;

/// The fields of a [`Claim`] that wake-ups and the shutdown need.
struct Entry {
    lock: Bytea,
    turn: Arc<Notify>,
    undo_until: Option<u64>,
    is_reader: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Urgency {
    /// Retries also wait for the client's pause.
    Background,
    Shutdown,
}

pub(super) struct Claims {
    pub(super) pool: Arc<Pool>,
    pub(super) abandoned: Abandoned,
    exit_log: Arc<ExitLog>,
    pub(super) pending_releases: Arc<AtomicUsize>,
    by_owner: Mutex<ByOwner>,
}

/// One acquisition. Dropping it releases its lease or queue position.
pub(super) struct Claim {
    pub(super) claims: Arc<Claims>,
    pub(super) lock: Bytea,
    /// Never reused, so that a delayed release cannot affect a later acquisition.
    pub(super) owner: OwnerId,
    /// Notified when the lock may be free for this waiter.
    pub(super) turn: Arc<Notify>,
    /// Set while the claim is an attempt to resume a detached lock, which expires at this Unix time.
    undo_until: Option<u64>,
    is_reader: AtomicBool,
    needs_release: AtomicBool,
}

impl Claims {
    pub(super) fn new(pool: Arc<Pool>) -> Self {
        Self {
            pool,
            abandoned: Abandoned::default(),
            exit_log: ExitLog::new(1),
            pending_releases: Arc::default(),
            by_owner: Mutex::default(),
        }
    }

    fn by_owner(&self) -> MutexGuard<'_, ByOwner> {
        self.by_owner.lock()
    }

    pub(super) fn count(&self) -> usize {
        self.by_owner().len()
    }

    /// Begins a claim with a new owner ID, which records the Unix time of the request.
    pub(super) fn begin_claim(self: &Arc<Self>, lock: Bytea, requested_ms: u64) -> Claim {
        self.begin_claim_as(lock, OwnerId::dated(requested_ms, &RandomSource::System), None)
    }

    pub(super) fn begin_claim_as(
        self: &Arc<Self>,
        lock: Bytea,
        owner: OwnerId,
        undo_until: Option<u64>,
    ) -> Claim {
        let claims = Arc::clone(self);
        let turn = Arc::default();
        let entry =
            Entry { lock: lock.clone(), turn: Arc::clone(&turn), undo_until, is_reader: false };
        self.by_owner().insert(owner, entry);

        let is_reader = AtomicBool::new(false);
        Claim {
            claims,
            lock,
            owner,
            turn,
            undo_until,
            is_reader,
            needs_release: AtomicBool::new(true),
        }
    }

    /// Wakes the waiter whose owner ID starts with these eight digits, if it belongs to this client.
    pub(super) fn wake(&self, digits: &str) {
        let Ok(start) = u32::from_str_radix(digits, 16) else { return };
        let first = u128::from(start) << 96;
        let owners = OwnerId::of_bits(first)..=OwnerId::of_bits(first | (u128::MAX >> 32));
        self.by_owner().range(owners).for_each(|(_, entry)| entry.turn.notify_one());
    }

    /// Queues a release immediately. The future retries it until it is confirmed or the pool has
    /// shut down.
    ///
    /// With `Urgency::Shutdown`, retries skip the backoff that all calls share during an outage.
    fn release_with_retries(
        self: &Arc<Self>,
        lock: &Bytea,
        owner: OwnerId,
        call: Call,
        urgency: Urgency,
    ) -> impl Future<Output = ()> + use<> {
        let this = Arc::clone(self);
        let lock = lock.clone();
        // Submitted outside the future, so that it is queued even before the future is polled.
        let first_reply = self.pool.submit(call.clone());

        async move {
            let mut result = first_reply.await.unwrap_or(Err(NodeFailure::ShutDown));
            for retries in 0..u32::MAX {
                let cause = match result {
                    Ok(reply) => {
                        this.confirm_release(&lock, owner, &reply, retries);
                        return;
                    }
                    Err(cause) => cause,
                };

                // `owner` may still hold the lock. Record it, so that the client can tell after a
                // refused acquisition whether its own unreleased lease is in the way.
                this.abandoned.record(&lock.to_string(), owner, RELEASE_TIMEOUT);
                if cause == NodeFailure::ShutDown {
                    return;
                }
                if retries == 0 {
                    tracing::debug!(node = %this.pool.name, lock = &*lock.0, %cause, "release deferred");
                }

                this.wait_before_retry(retries, urgency).await;
                result = this.pool.call(call.clone()).await;
            }
        }
    }

    async fn wait_before_retry(&self, earlier_retries: u32, urgency: Urgency) {
        // Early in an outage, the first retry skips the backoff, so that it stays ahead of a retried
        // acquisition of the same lock.
        if earlier_retries == 0 && self.pool.retries.is_brief() {
            return;
        }

        sleep(RELEASE_BACKOFF.random_delay(earlier_retries, &RandomSource::System)).await;
        if urgency == Urgency::Background {
            self.pool.retries.record_failure();
            self.pool.retries.turn(RetryKind::Release, Duration::MAX).await;
        }
    }

    /// Stops tracking a released claim, and wakes the next waiter.
    fn confirm_release(&self, lock: &Bytea, owner: OwnerId, reply: &Reply, failures: u32) {
        if failures > 0 {
            tracing::debug!(node = %self.pool.name, lock = &*lock.0, failures, "deferred release confirmed");
        }
        // The release of an expired lease writes nothing, so it proves no recovery of writes.
        if failures > 0 && self.pool.doubted.lock().is_none() {
            self.pool.retries.record(Evidence::Stored);
        }

        self.by_owner().remove(&owner);
        self.wake(reply.word(1));
    }

    pub(super) async fn release_all(self: &Arc<Self>) {
        self.exit_log.shutting_down();
        let releases: FuturesUnordered<_> = self
            .by_owner()
            .iter()
            .map(|(owner, entry)| {
                let call = release_call(&entry.lock, *owner, entry.undo_until, entry.is_reader);
                self.release_with_retries(&entry.lock, *owner, call, Urgency::Shutdown)
            })
            .collect();
        // With a shared cooperative budget, most polls of a large set would make no progress.
        unconstrained(releases.collect::<()>()).await;
    }
}

impl Claim {
    /// Makes a resumed lock an ordinary one, whose release does not revive its ticket.
    pub(super) fn keep(&mut self) {
        self.undo_until = None;
        self.claims.by_owner().entry(self.owner).and_modify(|entry| entry.undo_until = None);
    }

    /// Makes later renewals and the release those of a reader.
    pub(super) fn become_reader(&self) {
        self.is_reader.store(true, Ordering::Relaxed);
        self.claims.by_owner().entry(self.owner).and_modify(|entry| entry.is_reader = true);
    }

    pub(super) fn is_reader(&self) -> bool {
        self.is_reader.load(Ordering::Relaxed)
    }

    fn release_call(&self) -> Call {
        release_call(&self.lock, self.owner, self.undo_until, self.is_reader())
    }

    /// Records that the server has nothing to release.
    pub(super) fn settle(&self) {
        self.needs_release.store(false, Ordering::Relaxed);
        self.claims.by_owner().remove(&self.owner);
    }

    pub(super) async fn release(&self, limit: Duration) -> Result<Reply, NodeFailure> {
        let reply = self.claims.pool.call(self.release_call().timeout(limit)).await?;
        self.settle();
        self.claims.wake(reply.word(1));
        Ok(reply)
    }

    /// Releases the claim in the background, unless it is settled or already being released.
    pub(super) fn abandon(&self) {
        if !self.needs_release.swap(false, Ordering::Relaxed) {
            return;
        }

        let claims = Arc::clone(&self.claims);
        let owner = self.owner;
        let release = claims.release_with_retries(
            &self.lock,
            owner,
            self.release_call(),
            Urgency::Background,
        );
        claims.pending_releases.fetch_add(1, Ordering::Relaxed);
        let task = self.claims.exit_log.watch(async move {
            if timeout(RELEASE_TIMEOUT, release).await.is_err() {
                let entry = claims.by_owner().remove(&owner);
                let lock = entry.as_ref().map(|entry| &*entry.lock.0);
                tracing::debug!(node = %claims.pool.name, lock, "deferred release timed out");
            }
            claims.pending_releases.fetch_sub(1, Ordering::Relaxed);
        });
        self.claims.pool.connector.spawner.spawn(task);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.abandon();
    }
}

/// `undo_until` is set if `owner` was trying to take over a *detached* lock, which its holder
/// exchanged for a ticket. The release then returns the lock to that ticket instead of freeing it,
/// and the lock expires at `undo_until`, a Unix time in milliseconds.
fn release_call(lock: &Bytea, owner: OwnerId, undo_until: Option<u64>, is_reader: bool) -> Call {
    let sql = match undo_until {
        Some(until) => {
            let ticket = TicketId::of(owner).owner();
            format!("SELECT quorumlock.undo({lock}, '{owner}', '{ticket}', {until})")
        }
        None if is_reader => format!("SELECT quorumlock.release_shared({lock}, '{owner}')"),
        None => format!("SELECT quorumlock.release({lock}, '{owner}')"),
    };
    Call::for_lock(lock, sql)
}
