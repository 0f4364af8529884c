//! Tracks a client's claims, and releases them in the background.
//!
//! A *claim* tracks the writes made to a lock and its queue under one owner ID.

use std::{
    collections::BTreeMap,
    future::pending,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::join_all};
use tokio::{
    sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard, Notify, Semaphore},
    task::unconstrained,
    time::{sleep, timeout},
};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use super::{
    calls::{CALL_TIMEOUT, Calls, Class},
    claim::Claim,
};
use crate::{
    backend::{
        abandoned::Abandoned,
        leased::{outage::RetryKind, retries::Streak},
        store::{Entry, lock_name},
        telemetry::exit_log::ExitLog,
    },
    runtime::{Moment, Mutex, RandomSource},
    types::{NodeFailure, OwnerId, millis},
};

/// A background release is retried for this long, or until its entry must have expired.
const MIN_RELEASE_TIME: Duration = Duration::from_mins(1);
/// Together, these bound the rate of releases that fail on a healthy store or during a shutdown.
const CONCURRENT_RETRIES: usize = 2;
const RETRY_DELAY: Duration = Duration::from_millis(250);

pub(super) struct Claims {
    pub(super) calls: Arc<Calls>,
    pub(super) random: RandomSource,
    /// The background releases. A shutdown waits for them.
    pub(super) releases: TaskTracker,
    pub(super) abandoned: Abandoned,
    exit_log: Arc<ExitLog>,
    pub(super) pending_releases: Arc<AtomicUsize>,
    /// Cancelled at the start of a shutdown, which has no time for pauses.
    pub(super) closing: CancellationToken,
    /// Cancelled at the end of a shutdown, which stops the releases that are still pending.
    pub(super) stopped: CancellationToken,
    retries: Semaphore,
    open: Mutex<BTreeMap<OwnerId, Weak<Tracked>>>,
    /// By lock key, the background releases that have not finished their first try.
    first_tries: Mutex<BTreeMap<(String, OwnerId), Unfinished>>,
}

/// The first try of a background release, as other calls see it.
#[derive(Clone)]
struct Unfinished {
    tracked: Weak<Tracked>,
    finished: CancellationToken,
}

/// A claim that operations share.
pub(super) struct Tracked {
    pub(super) claims: Arc<Claims>,
    pub(super) key: String,
    pub(super) owner: OwnerId,
    /// Set before the claim's next operation after a downgrade.
    pub(super) is_reader: AtomicBool,
    claim: AsyncMutex<Claim>,
    release: Mutex<Release>,
    has_ended: AtomicBool,
    /// Notified when a release starts to wait for the earlier operations.
    pub(super) releasing: Notify,
    /// Cancelled once the claim is released, which wakes this client's waiters.
    released: CancellationToken,
}

#[derive(Clone)]
pub(super) struct Release {
    /// The longest TTL that the claim may have written.
    pub(super) ttl: Duration,
    /// Set while the claim resumes a detached lock.
    pub(super) undo: Option<Undo>,
}

/// The detached lock that a release restores.
#[derive(Clone)]
pub(super) struct Undo {
    pub(super) holder: String,
    pub(super) expires: Moment,
}

impl Undo {
    /// Returns `None` if the detached lock would have expired.
    fn into_entry(self, now: Moment) -> Option<Entry> {
        let left = Duration::from_millis(millis(self.expires.since(now)));
        if left.is_zero() { None } else { Some(Entry::new(Some(self.holder), left, "")) }
    }
}

/// Releases its claim when dropped.
pub(super) struct ClaimGuard(pub(super) Arc<Tracked>);

/// Marks the first try of a background release as running.
struct FirstTry {
    tracked: Arc<Tracked>,
    _finished: DropGuard,
}

impl Claims {
    pub(super) fn new(calls: Arc<Calls>, random: RandomSource, pending: Arc<AtomicUsize>) -> Self {
        Self {
            calls,
            random,
            releases: TaskTracker::new(),
            abandoned: Abandoned::default(),
            exit_log: ExitLog::new(1),
            pending_releases: pending,
            closing: CancellationToken::new(),
            stopped: CancellationToken::new(),
            retries: Semaphore::new(CONCURRENT_RETRIES),
            open: Mutex::default(),
            first_tries: Mutex::default(),
        }
    }

    pub(super) fn begin(self: &Arc<Self>, claim: Claim, release: Release) -> ClaimGuard {
        let tracked = Arc::new(Tracked {
            claims: Arc::clone(self),
            key: claim.key.clone(),
            owner: claim.owner,
            is_reader: AtomicBool::new(claim.is_reader),
            claim: AsyncMutex::new(claim),
            release: Mutex::new(release),
            has_ended: AtomicBool::new(false),
            releasing: Notify::new(),
            released: CancellationToken::new(),
        });
        self.open.lock().insert(tracked.owner, Arc::downgrade(&tracked));
        ClaimGuard(tracked)
    }

    pub(super) fn abandon_all(&self) {
        self.exit_log.shutting_down();
        let open: Vec<Weak<Tracked>> = self.open.lock().values().cloned().collect();
        open.iter().filter_map(Weak::upgrade).for_each(|tracked| tracked.abandon());
    }

    /// Resolves when `owner` has released its lock, and never unless that is a claim of this client.
    pub(super) async fn released(&self, owner: Option<OwnerId>) {
        let tracked = owner.and_then(|owner| self.open.lock().get(&owner).cloned());
        match tracked.and_then(|tracked| tracked.upgrade()).map(|tracked| tracked.released.clone())
        {
            Some(released) => released.cancelled().await,
            None => pending().await,
        }
    }

    /// Waits for this client's releases of a lock, so that a dropped guard does not refuse the next call.
    pub(super) async fn after_releases(&self, key: &str) {
        self.after_releases_from(key, |other| other == key).await;
    }

    /// Like [`after_releases`](Self::after_releases), for the keys from `first` on that are `in_range`.
    pub(super) async fn after_releases_from(&self, first: &str, in_range: impl Fn(&str) -> bool) {
        if self.first_tries.lock().is_empty() {
            return;
        }

        let unfinished: Vec<Unfinished> = (self.first_tries.lock())
            .range((first.to_owned(), OwnerId::of_bits(0))..)
            .take_while(|((key, _), _)| in_range(key))
            .map(|(_, unfinished)| unfinished.clone())
            .collect();
        join_all(unfinished.into_iter().map(Unfinished::complete)).await;
    }
}

impl Unfinished {
    /// Waits for the first try. That may be queued behind thousands of others, so this also releases
    /// the claim with an acquisition's slot. The later of the two finds nothing to release.
    async fn complete(self) {
        let Some(tracked) = self.tracked.upgrade() else { return };
        let limit = tracked.claims.calls.timeout;
        let release = timeout(limit, Arc::clone(&tracked).release(Class::Acquire, limit));
        tokio::select! {
            biased;
            () = self.finished.cancelled() => {}
            result = release => {
                if !matches!(result, Ok(Ok(_))) {
                    // The caller goes on, and must not mistake this claim for another holder.
                    tracked.record_failure();
                }
            }
        }
    }
}

impl Tracked {
    pub(super) fn node(&self) -> &str {
        self.claims.calls.node()
    }

    /// The name of the lock.
    pub(super) fn name(&self) -> &str {
        lock_name(&self.key).unwrap_or(&self.key)
    }

    /// Waits for earlier operations. Fails once the claim has ended, so that no write follows its release.
    pub(super) async fn lock(&self) -> Result<AsyncMutexGuard<'_, Claim>, NodeFailure> {
        let claim = self.claim.lock().await;
        if self.has_ended.load(Ordering::SeqCst) { Err(NodeFailure::NotAsked) } else { Ok(claim) }
    }

    pub(super) fn edit_release(&self, edit: impl FnOnce(&mut Release)) {
        edit(&mut self.release.lock());
    }

    /// Records that the claim may hold its lock after a failed attempt or release.
    pub(super) fn record_failure(&self) {
        let ttl = self.release.lock().ttl;
        self.claims.abandoned.record(&self.key, self.owner, ttl);
    }

    /// Ends the claim without a release. Returns `false` if it had already ended.
    pub(super) fn mark_ended(&self) -> bool {
        !self.has_ended.swap(true, Ordering::SeqCst)
    }

    /// Makes one try to release the claim. Returns whether it wrote the lock.
    pub(super) async fn release(
        self: Arc<Self>,
        class: Class,
        limit: Duration,
    ) -> Result<bool, NodeFailure> {
        let calls = Arc::clone(&self.claims.calls);
        let store = calls.timed(limit);
        let release = async move {
            self.releasing.notify_one();
            let mut claim = self.claim.lock().await;
            let undo = self
                .release
                .lock()
                .undo
                .clone()
                .and_then(|undo| undo.into_entry(store.calls.clock.now()));
            claim.release(&store, undo.as_ref()).await.inspect(|_| self.released.cancel())
        };
        calls.run(class, Duration::MAX, release).await
    }

    /// Releases the claim in the background. Never blocks, and works outside a runtime.
    pub(super) fn abandon(self: &Arc<Self>) {
        // Only the call that ends the claim releases it.
        let is_ended_by_this_call = self.mark_ended();
        if !is_ended_by_this_call {
            return;
        }
        // Skip an idle claim that has nothing in the store. If the mutex is locked, an operation
        // may still write, so the release is needed.
        if self.claim.try_lock().is_ok_and(|claim| !claim.needs_release()) {
            return;
        }

        // A store in this process usually completes the release at once, without a task.
        let claims = &self.claims;
        if claims.calls.is_in_process() {
            let release = unconstrained(Arc::clone(self).release(Class::Cleanup, CALL_TIMEOUT));
            if matches!(release.now_or_never(), Some(Ok(_))) {
                return;
            }
        }

        // Otherwise, a task releases the claim, with retries. This client's next acquisition of the
        // lock waits for the first try, whose end drops `first_try` and thus signals `finished`.
        let finished = CancellationToken::new();
        let unfinished = Unfinished { tracked: Arc::downgrade(self), finished: finished.clone() };
        claims.first_tries.lock().insert((self.key.clone(), self.owner), unfinished);
        let first_try = FirstTry { tracked: Arc::clone(self), _finished: finished.drop_guard() };
        claims.pending_releases.fetch_add(1, Ordering::Relaxed);
        let retries = Arc::clone(self).release_with_retries(first_try);
        claims.calls.spawner.spawn(claims.releases.track_future(claims.exit_log.watch(retries)));
    }

    /// Repeats the release until it succeeds, its entry must have expired, or the client stops.
    async fn release_with_retries(self: Arc<Self>, first: FirstTry) {
        let limit = self.release.lock().ttl.max(MIN_RELEASE_TIME);
        let retries = timeout(limit, self.release_until_done(first));
        let Some(result) = self.claims.stopped.run_until_cancelled(retries).await else {
            // The release stays counted, so that the shutdown reports it.
            tracing::debug!(node = %self.node(), lock = self.name(), "release stopped by shutdown");
            return;
        };

        if result.is_err() {
            tracing::debug!(node = %self.node(), lock = self.name(), ?limit, "release given up");
        }
        self.claims.pending_releases.fetch_sub(1, Ordering::Relaxed);
    }

    async fn release_until_done(self: &Arc<Self>, first: FirstTry) {
        let calls = &self.claims.calls;
        let release = || Arc::clone(self).release(Class::Cleanup, calls.timeout);

        let Err(cause) = release().await else { return };
        tracing::debug!(node = %self.node(), lock = self.name(), %cause, "release deferred");
        self.record_failure();
        // New acquisitions of the lock wait only for the first try.
        drop(first);

        let mut streak = Streak::default();
        loop {
            let pause = calls.retries.wait(RetryKind::Release, &mut streak, Duration::MAX);
            self.claims.closing.run_until_cancelled(pause).await;

            let _slot = self.claims.retries.acquire().await;
            if release().await.is_ok() {
                break;
            }
            sleep(RETRY_DELAY).await;
        }
        tracing::debug!(node = %self.node(), lock = self.name(), "deferred release completed");
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.claims.open.lock().remove(&self.owner);
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

impl Drop for FirstTry {
    fn drop(&mut self) {
        let Tracked { claims, key, owner, .. } = &*self.tracked;
        claims.first_tries.lock().remove(&(key.clone(), *owner));
    }
}
