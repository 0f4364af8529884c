//! The client and its basic lock operations.

use std::{
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, Once},
    time::Duration,
};

use tokio::sync::Semaphore;
use tracing::Instrument;

use super::{
    background::Background,
    fenced_guard::FencedGuard,
    guard::{Guard, GuardContext, LockGuard},
    poller::Poller,
    slots::queue::Queues,
    startup::Startup,
};
use crate::{
    backend::{
        interface::{Backend, Grant, Pending, PolledLock, States},
        metrics::{self, Waiting},
        status::{NodeEvents, NodeStatus, StatusReceiver},
    },
    runtime::{
        clock::Clock,
        rng::RandomSource,
        spawn::{Environment, is_in_runtime},
    },
    types::{
        error::AcquireError,
        holder::WATCH_INTERVAL,
        job_request::POLL_INTERVAL,
        options::{Defaults, LockOptions, LockParams, OptionsError},
        raw_key_error::RawKeyError,
        report::Drained,
        resource::check_name,
    },
};

/// A client for distributed locks on Redis, Valkey, etcd, PostgreSQL or a [store](crate::store).
///
/// # Creating a client
///
/// - [`Locker::open`] connects to one or more [URLs](crate::LockerBuilder::urls) with default options.
/// - [`Locker::builder`] also sets the TTL, timeouts, TLS and other [options](crate::LockerBuilder).
///
/// Share one client across the application. Cloning is cheap, and clones use the same connections.
///
/// # Methods by task
///
/// | Task | Methods |
/// |---|---|
/// | Run a closure under a lock, with a fencing token | [`run`](Self::run) |
/// | Run a closure unless the lock is held | [`try_run`](Self::try_run) |
/// | Acquire a lock and hold a guard | [`acquire`](Self::acquire) |
/// | Acquire a lock only if it is free | [`try_acquire`](Self::try_acquire) |
/// | Hold a guard with a fencing token | [`acquire_fenced`](Self::acquire_fenced), [`try_acquire_fenced`](Self::try_acquire_fenced) |
/// | Change the TTL or timeout of one call | [`with_options`](Self::with_options) |
/// | Continue a [detached](LockGuard::detach) lock in another process | [`resume`](Self::resume) |
/// | Elect a leader | [`lead_with`](Self::lead_with) |
/// | Check whether this replica is the leader | [`campaign`](Self::campaign) |
/// | Follow the current leader or holder | [`watch_holder`](Self::watch_holder) |
/// | Run a periodic or cron job on one replica | [`schedule`](Self::schedule), [`schedule_until`](Self::schedule_until) |
/// | Inspect and control scheduled jobs | [`jobs`](Self::jobs), [`job`](Self::job), [`pause_job`](Self::pause_job), [`resume_job`](Self::resume_job), [`trigger_job`](Self::trigger_job), [`cancel_job_trigger`](Self::cancel_job_trigger), [`remove_job`](Self::remove_job) |
/// | Run a job once, or with a cooldown | [`once`](Self::once), [`once_per`](Self::once_per), [`retry_once_per`](Self::retry_once_per) |
/// | Limit concurrency with a semaphore | [`permit`](Self::permit), [`try_permit`](Self::try_permit) |
/// | Share a lock between readers | [`read`](Self::read), [`write`](Self::write) |
/// | Acquire multiple locks without deadlock | [`acquire_all`](Self::acquire_all), [`try_acquire_all`](Self::try_acquire_all), [`acquire_all_fenced`](Self::acquire_all_fenced) |
/// | Wait for the servers, or answer a readiness probe | [`wait_until_ready`](Self::wait_until_ready), [`is_ready`](Self::is_ready) |
/// | Monitor the servers | [`nodes`](Self::nodes), [`node_events`](Self::node_events), [`diagnose`](Self::diagnose) |
/// | Inspect held locks | [`holder`](Self::holder), [`holders`](Self::holders), [`holders_with_prefix`](Self::holders_with_prefix), [`holders_of`](Self::holders_of) |
/// | Release another client's lock | [`force_release`](Self::force_release) |
/// | Inspect completed jobs | [`completions`](Self::completions), [`completion_ttl`](Self::completion_ttl), [`record_copying`](Self::record_copying) |
/// | Allow a completed job to run again | [`reset_completion`](Self::reset_completion), [`delete_completion`](Self::delete_completion) |
/// | Shut down gracefully | [`shutdown`](Self::shutdown) |
///
/// The [guide](crate::guide) has examples of the common tasks, and the [guarantees](crate::guarantees)
/// describe their behaviour under failures.
///
/// # Runtimes
///
/// On a multi-threaded runtime, connections and renewal run on a
/// [dedicated thread](crate::LockerBuilder::dedicated_thread). They stop when the last clone and guard are dropped, on
/// [`shutdown`](Self::shutdown), or when the runtime that created the client shuts down.
///
/// Async methods need a tokio runtime with timers enabled, which may differ from the one that created
/// the client. Outside a runtime, those that can fail return [`AcquireError::NoRuntime`].
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let locker = quorumlock::Locker::open("memory://").await?;
/// // `locker` comes from `Locker::open(urls)`.
/// let guard = locker.acquire("orders:42").await?;
/// println!("valid for {:?}", guard.remaining());
/// assert!(locker.try_acquire("orders:42").await.is_err(), "the lock is already held");
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[doc(alias = "Redlock")]
pub struct Locker {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) background: Arc<Background>,
    pub(super) context: Arc<GuardContext>,
    pub(super) semaphores: Arc<Queues>,
    /// Limits the attempts of all writers that are draining their readers.
    pub(super) drains: Arc<Semaphore>,
    pub(super) startup: Arc<Startup>,
    pub(super) job_poller: Arc<Poller<States>>,
    pub(super) lock_poller: Arc<Poller<PolledLock>>,
    pub(super) max_hold_warning: Arc<Once>,
    pub(super) clock: Clock,
    pub(super) random: RandomSource,
    pub(super) identity: Arc<str>,
}

// A panic in the caller cannot leave the backend half-updated.
impl UnwindSafe for Locker {}
impl RefUnwindSafe for Locker {}

impl Locker {
    pub(super) fn new(
        backend: Arc<dyn Backend>,
        defaults: Defaults,
        connect_timeout: Duration,
        environment: Environment,
    ) -> Self {
        metrics::describe();
        let Environment { spawner, clock, random, identity, .. } = environment;
        let background = Arc::new(Background::new(spawner));
        let jobs = Poller::new(&backend, &background, clock, POLL_INTERVAL, |backend, names| {
            backend.poll_jobs(names)
        });
        let locks = Poller::new(&backend, &background, clock, WATCH_INTERVAL, |backend, names| {
            backend.poll_locks(names)
        });
        Self {
            drains: Arc::new(Semaphore::new(backend.max_fan_out())),
            job_poller: Arc::new(jobs),
            lock_poller: Arc::new(locks),
            backend,
            background,
            context: Arc::new(GuardContext { defaults, held: Arc::default(), subject: None }),
            semaphores: Arc::default(),
            startup: Arc::new(Startup::new(clock, connect_timeout)),
            max_hold_warning: Arc::new(Once::new()),
            clock,
            random,
            identity: identity.into(),
        }
    }

    /// Returns a handle to the same client that applies `options` to every call.
    ///
    /// The handle is cheap to create, and inherits unset options from `self`. Invalid options are
    /// reported by the call that uses them. [`wait_timeout`](LockOptions::wait_timeout) also limits
    /// [`lead_with`](Self::lead_with), which otherwise waits indefinitely. It does not affect
    /// [`campaign`](Self::campaign), [`schedule`](Self::schedule) or the `try_` methods, except that
    /// [`try_run`](Self::try_run) retries for that long during an outage.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// use std::time::Duration;
    ///
    /// use quorumlock::LockOptions;
    ///
    /// let options = LockOptions::new().wait_timeout(Duration::from_millis(500));
    /// let permit = locker.with_options(options).permit("smtp", 5).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    #[doc(alias("acquire_with", "acquire_fenced_with"))]
    pub fn with_options(&self, options: LockOptions) -> Self {
        let defaults = self.context.defaults.with(options);
        self.with_context(defaults, None)
    }

    /// Returns a handle whose errors and guards name `kind` and `name` instead of their own locks.
    pub(super) fn acquiring(&self, kind: &'static str, name: &str) -> Self {
        self.with_context(self.context.defaults, Some((kind, name.to_owned())))
    }

    fn with_context(&self, defaults: Defaults, subject: Option<(&'static str, String)>) -> Self {
        let context = GuardContext { defaults, held: Arc::clone(&self.context.held), subject };
        Self { context: Arc::new(context), ..self.clone() }
    }

    /// Names the caller's request in the error of an acquisition of `lock`.
    pub(super) fn explain(&self, mut error: AcquireError, lock: &str) -> AcquireError {
        let (action, requested) = self.context.describe("acquire", lock);
        if let AcquireError::Options(OptionsError::RawKey(
            RawKeyError::Reserved { name } | RawKeyError::OtherSlot { name, .. },
        )) = &mut error
        {
            requested.clone_into(name);
        }
        error.context(&action, requested)
    }

    /// Acquires the lock named `resource`, waiting until it is free.
    ///
    /// Prefer [`run`](Self::run) if the work fits in a closure.
    ///
    /// Waiters are served in arrival order across all processes. The call times out after the
    /// builder's [`wait_timeout`](crate::LockerBuilder::wait_timeout). The lock is renewed in the background until
    /// the guard is released or dropped.
    ///
    /// Locks are not reentrant: a task that already holds the lock waits like any other caller,
    /// and times out with the message "held by this client".
    ///
    /// # Errors
    ///
    /// After the timeout, returns the error of the last attempt: usually
    /// [`AcquireError::Contended`] if the lock is still held, or [`AcquireError::NoQuorum`] if too
    /// few nodes are available. Returns [`AcquireError::Options`] immediately if the name is empty
    /// or longer than 1,024 bytes. The caller holds no lock after an error.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases any partial acquisition in the background.
    pub async fn acquire(&self, resource: &str) -> Result<LockGuard, AcquireError> {
        self.acquire_as(resource, &const { LockOptions::new() }).await
    }

    /// Makes one attempt to acquire the lock, without waiting for its holder.
    ///
    /// On Redis, this takes at most one [node timeout](crate::LockerBuilder::node_timeout). It fails
    /// while the quarantine of restarted servers prevents a quorum, so a short-lived program should
    /// call [`wait_until_ready`](Self::wait_until_ready) first. Right after
    /// [`connect_lazy`](crate::LockerBuilder::connect_lazy), it also waits for the client to connect.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Contended`] if the lock is held. See [`acquire`](Self::acquire) for
    /// the other errors.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases any partial acquisition in the background.
    pub async fn try_acquire(&self, resource: &str) -> Result<LockGuard, AcquireError> {
        self.acquire_as(resource, &LockOptions::new().wait_timeout(Duration::ZERO)).await
    }

    /// Acquires the lock with a fencing token, waiting until it is free.
    ///
    /// This waits like [`acquire`](Self::acquire). On Redis, it takes an extra round trip only if
    /// the nodes' token counters differ. See [`FencedGuard`] for an example.
    ///
    /// # Errors
    ///
    /// See [`acquire`](Self::acquire). Also returns [`AcquireError::NoQuorum`] if too few nodes
    /// confirm the token.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases any partial acquisition in the background.
    pub async fn acquire_fenced(&self, resource: &str) -> Result<FencedGuard, AcquireError> {
        self.acquire_as(resource, &LockOptions::new()).await
    }

    /// Makes one attempt to acquire the lock with a fencing token, without waiting for its holder.
    ///
    /// On Redis, this can take one node timeout longer than [`try_acquire`](Self::try_acquire).
    ///
    /// # Errors
    ///
    /// See [`acquire_fenced`](Self::acquire_fenced).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases any partial acquisition in the background.
    pub async fn try_acquire_fenced(&self, resource: &str) -> Result<FencedGuard, AcquireError> {
        self.acquire_as(resource, &LockOptions::new().wait_timeout(Duration::ZERO)).await
    }

    pub(crate) async fn acquire_as<G: Guard>(
        &self,
        name: &str,
        options: &LockOptions,
    ) -> Result<G, AcquireError> {
        let params = self.context.defaults.params(*options)?;
        check_name(name)?;
        self.guarded(name, self.backend.acquire(name, &params, G::IS_FENCED)).await
    }

    /// Runs one of the caller's acquisitions, with its metrics, span and error message.
    pub(super) async fn guarded<G: Guard>(
        &self,
        name: &str,
        acquire: Pending<'_, Grant>,
    ) -> Result<G, AcquireError> {
        check_runtime()?;
        let waiting = Waiting::new(name);
        let span = tracing::debug_span!("acquire", lock = name);
        let acquire = self.startup.before(&*self.backend, acquire);
        let grant = self.background.until_closing(acquire).instrument(span).await;
        let grant = grant.unwrap_or(Err(AcquireError::ShutDown));
        waiting.ended(&grant);
        let grant = grant.map_err(|mut error: AcquireError| {
            if let AcquireError::Contended(attempt) = &mut error {
                attempt.nodes.context.is_held_locally = self.context.held.contains(name);
            }
            self.explain(error, name)
        })?;
        Ok(G::new(grant, Arc::clone(&self.context)))
    }

    pub(super) fn default_params(&self) -> Result<LockParams, OptionsError> {
        self.context.defaults.params(LockOptions::new())
    }

    /// Returns the last observed status of each node, in configuration order.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeStatus> {
        self.backend.nodes().into_iter().map(StatusReceiver::status).collect()
    }

    /// Subscribes to changes in node status, for logging or alerting.
    ///
    /// The stream starts with the current status of each node. A slow reader may miss intermediate
    /// states, but always receives the latest one. The stream ends when the client stops, and does
    /// not keep the client alive.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(locker: quorumlock::Locker) {
    /// use quorumlock::NodeState;
    ///
    /// let mut events = locker.node_events();
    /// while let Some(status) = events.next().await {
    ///     if status.state != NodeState::Voting {
    ///         println!("{} for {:?}: {}", status.node, status.since.elapsed(), status.state);
    ///     }
    /// }
    /// # }
    /// ```
    pub fn node_events(&self) -> NodeEvents {
        NodeEvents::new(self.backend.nodes().into_iter())
    }

    /// Releases all locks, closes all connections and stops the background tasks.
    ///
    /// Waits up to about 2 s for nodes to confirm pending releases, and returns a report of the
    /// unconfirmed ones. Leaders step down, and any remaining guards report their locks as lost.
    /// Later acquisitions on any clone of this client fail with [`AcquireError::ShutDown`].
    ///
    /// Acquisitions in progress fail with the same error. Any locks that they were granted are
    /// released, even if their futures are no longer polled. The shutdown first waits up to 2 s for
    /// finished jobs to be recorded.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the shutdown continues in the background.
    pub async fn shutdown(&self) -> Drained {
        self.background.shut_down(&self.backend).await
    }
}

pub(super) fn check_runtime() -> Result<(), AcquireError> {
    if is_in_runtime() { Ok(()) } else { Err(AcquireError::NoRuntime) }
}

impl fmt::Debug for Locker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Locker").field("nodes", &self.nodes()).finish_non_exhaustive()
    }
}
