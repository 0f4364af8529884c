//! A read/write lock made of ordinary locks: a gate, `<name>#write`, and a semaphore, `<name>#read`.
//!
//! A reader holds the gate only while it takes a slot. A writer holds the gate throughout, and first
//! drains the readers by acquiring and releasing every slot.
//!
//! Invariants:
//!
//! 1. The gate is still valid after a reader has taken its slot, and after a writer's drain.
//!    Otherwise a reader could take a slot that has already been drained.
//! 2. The drain acquires each slot, because reading its holder can miss a valid lock.
//! 3. Readers and writers wait in the gate's queue, so neither starves.
//! 4. The gate is not the plain lock `<name>`, whose holders would exclude writers but not readers.
//! 5. The validity of the returned guard is checked last, because the process may pause at any await.

mod drain;
pub(crate) mod downgrade;

use std::time::Duration;

use futures::{FutureExt, TryFutureExt};
use tokio::time::sleep;

use crate::client::guard::spans::IfHeld;
use crate::{
    client::{
        guard::{Guard, LockGuard, fenced_guard::FencedGuard},
        locker::Locker,
        slots::Slots,
    },
    runtime::{Clock, Moment},
    types::{AcquireError, LockParams, OptionsError, resource::check_stem},
};

/// How errors and guards describe the two kinds of lock.
const READ_LOCK: &str = "the read lock";
const WRITE_LOCK: &str = "the write lock";
/// A protocol constant: a writer that drained fewer slots would not exclude all readers.
const READ_SLOTS: usize = 64;
/// Limits how long a paused reader blocks the gate, and distinguishes it from a writer.
const READER_GATE_TTL: Duration = Duration::from_secs(3);
/// A reader whose timeout has elapsed checks at this interval that other readers are still entering.
const READER_STEP: Duration = Duration::from_secs(1);
const MAX_READER_STEPS: u32 = 5;

/// The lock that a caller keeps after its step behind the gate.
enum Keep<G> {
    /// A reader keeps its slot, and releases the gate.
    Slot(G),
    /// A writer keeps the gate.
    Gate,
}

/// The wait timeout that all steps of one call share.
struct WaitTimeout {
    clock: Clock,
    called: Moment,
    limit: Duration,
}

impl WaitTimeout {
    fn start(clock: Clock, limit: Duration) -> Self {
        Self { clock, called: clock.now(), limit }
    }

    fn elapsed(&self) -> Duration {
        self.clock.now().since(self.called)
    }

    fn left(&self) -> Duration {
        self.limit.saturating_sub(self.elapsed())
    }
}

impl Locker {
    /// Acquires the read/write lock `name` for reading, waiting for any earlier writers.
    ///
    /// **A read/write lock does not exclude a plain lock of the same name**, such as one held by
    /// [`acquire`](Self::acquire) or [`run`](Self::run).
    ///
    /// Up to 64 readers hold the lock at a time. Readers enter one by one, so this suits long reads
    /// better than frequent short ones. A read lock cannot be upgraded, and a nested `read` waits
    /// behind any queued writer. The call times out like `acquire`, but even with a
    /// zero timeout, it waits for the readers that are entering.
    ///
    /// The lock consists of ordinary locks: the *gate* `<name>#write`, and the slots
    /// `<name>#read#1` to `#64`. Do not use these suffixes for other locks. A reader holds the gate
    /// while it takes a slot, so metrics count two acquisitions.
    ///
    /// - Readers get no fencing token, so a paused writer's late write can arrive during a read.
    /// - A reader that crashes while it holds the gate blocks new readers and writers for 3 s, or
    ///   for its full TTL if it has already lost the gate once.
    /// - After its timeout, a reader recognizes a writer at the gate by a TTL above 3 s. Otherwise,
    ///   it fails once the gate has had the same holder for 1 s.
    /// - Fairness requires the servers' queues, so it does not hold with raw keys or without the
    ///   ACL permissions for queues.
    ///
    /// # Errors
    ///
    /// See [`acquire`](Self::acquire). The name can be at most 1,016 bytes long.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases any partial acquisition in the background.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// # async fn export() {}
    /// let guard = locker.read("catalog").await?;
    /// guard.run(export()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn read(&self, name: &str) -> Result<LockGuard, AcquireError> {
        let slots = &self.read_slots(name)?;
        let params = self.default_params()?;
        let locker = self.acquiring(READ_LOCK, name).provisional();

        let take_slot = async |wait: Duration| {
            let full = || format!("it already has {READ_SLOTS} readers, which is the limit");
            let slot = locker.take_slot(slots, wait).await;
            slot.map(Keep::Slot).map_err(|error| error.shared().held_because(full))
        };
        locker.behind_gate(name, params.shortened_to(READER_GATE_TTL), take_slot).boxed().await
    }

    /// Acquires the read/write lock `name` for writing, waiting for any earlier readers and writers.
    ///
    /// **A read/write lock does not exclude a plain lock of the same name.** Its fencing tokens are
    /// also a separate sequence, so pass the guard's [`resource`](LockGuard::resource) to token
    /// checks instead of `name`.
    ///
    /// To replace a plain lock with a read/write lock, first deploy code that takes `acquire(name)`
    /// and then `write(name)`. Then deploy code that takes only `read` or `write`. Store the two
    /// kinds of token separately, and check both while the code takes both locks.
    ///
    /// [`wait_timeout`](crate::LockerBuilder::wait_timeout) limits the wait for writers and readers.
    /// It does not limit the check of the 64 read slots, which takes a request for each and can last
    /// many seconds on a busy or distant server. For a strict deadline, wrap the call in a timeout.
    /// Both steps count towards [`max_hold`](crate::LockOptions::max_hold).
    ///
    /// Metrics count only the acquisition of the [gate](Self::read), so the wait for readers
    /// appears as hold time. After such a wait, the call extends the gate as
    /// [`acquire_all`](Self::acquire_all) extends its locks.
    ///
    /// # Errors
    ///
    /// See [`read`](Self::read).
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: dropping the future releases any partial acquisition in the background.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = quorumlock::Locker::open("memory://").await?;
    /// # async fn import(_token: quorumlock::FencingToken) {}
    /// let guard = locker.write("catalog").await?;
    /// guard.run(import(guard.token())).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn write(&self, name: &str) -> Result<FencedGuard, AcquireError> {
        let slots = &self.read_slots(name)?;
        let drain = |wait: Duration| self.drain(slots, wait).map_ok(|()| Keep::Gate);
        let params = self.default_params()?;
        let locker = self.acquiring(WRITE_LOCK, name).provisional();

        // A reader that waited to write would hold the gate, and block all other readers.
        let slot_names: Vec<_> = slots.all().map(|slot| slots.lock_name(slot)).collect();
        locker.check_not_nested(slot_names, &params).boxed().await?;
        locker.behind_gate(name, None, drain).boxed().await
    }

    fn read_slots(&self, name: &str) -> Result<Slots, OptionsError> {
        check_stem(name, format!("#read#{READ_SLOTS}").len())?;
        // The caller has already waited for headroom at the gate, and blocks others while it holds that.
        let params = LockParams { ignores_load: true, ..self.default_params()? };
        Slots::new(&format!("{name}#read"), READ_SLOTS, self.identity(), params)
    }

    /// Acquires the gate and runs `step` under it: a reader takes a slot, and a writer drains the
    /// slots. Returns the reader's slot or the writer's gate. Starts over if the gate is lost
    /// during `step`, or if the guard to return is no longer valid.
    ///
    /// `step` receives the remainder of the wait timeout, and returns which lock the caller keeps.
    ///
    /// `first_attempt_params` replaces the default parameters of the gate, for the first attempt only.
    /// A reader passes a shorter TTL, which limits how long it blocks the gate if it is paused.
    async fn behind_gate<G: Guard, F: Future<Output = Result<Keep<G>, AcquireError>>>(
        &self,
        name: &str,
        mut first_attempt_params: Option<LockParams>,
        step: impl Fn(Duration) -> F,
    ) -> Result<G, AcquireError> {
        let defaults = self.default_params()?;
        let timeout = WaitTimeout::start(self.clock, defaults.wait);
        let explain = |error: AcquireError| self.explain(error.waited(timeout.elapsed()), name);
        let gate_name = format!("{name}#write");
        self.check_not_nested([&gate_name], &defaults).await?;

        loop {
            let mut params = first_attempt_params.take().unwrap_or(defaults);
            params.wait = timeout.left();
            let gate: G = match self.wait_for_gate(&gate_name, params).await {
                Ok(gate) => gate,
                Err(error) if error.is_contended() && params.queues() => {
                    return Err(explain(self.explain_timeout(&gate_name, error, &params).await));
                }
                Err(error) => return Err(explain(error)),
            };

            // The step fails if the gate is lost before it has finished.
            let under_gate = gate.borrow().run_step(Box::pin(step(timeout.left()))).await;
            let guard = if let Some(step_result) = under_gate {
                match step_result.map_err(explain)? {
                    Keep::Slot(slot) => {
                        gate.into().release().await.ok();
                        slot
                    }
                    Keep::Gate => {
                        // Restore the validity that the gate has used up during the drain.
                        gate.borrow().refresh(&params).await;
                        gate
                    }
                }
            } else {
                // The gate was lost. It stays lost, so the checks below start over or time out.
                gate
            };

            if !guard.borrow().is_lost() {
                guard.borrow().loss().hand_over();
                return Ok(guard);
            }
            if timeout.left().is_zero() {
                return Err(explain(self.expired(guard.borrow(), &params, timeout.elapsed())));
            }
            tracing::debug!(lock = name, "restarting a read/write acquisition after a loss");
        }
    }

    /// Acquires the gate. A reader waits beyond its timeout while other readers are entering.
    async fn wait_for_gate<G: Guard>(
        &self,
        gate: &str,
        params: LockParams,
    ) -> Result<G, AcquireError> {
        // Only writers have a token.
        let is_reader = !G::IS_FENCED;
        let refusal = match self.take_gate(gate, params).await {
            Err(error) if error.is_contended() && is_reader => error,
            result => return result,
        };

        let unlimited = LockParams { wait: Duration::MAX, ..params };
        tokio::select! {
            biased;
            () = self.until_readers_stop_entering(gate) => Err(refusal),
            result = self.take_gate(gate, unlimited) => result,
        }
    }

    async fn take_gate<G: Guard>(&self, gate: &str, params: LockParams) -> Result<G, AcquireError> {
        let acquire = self.backend.acquire(gate, self.identity(), &params, G::IS_FENCED);
        self.guarded(gate, IfHeld::of(&params), acquire).await
    }

    /// Resolves when the gate has a writer, or has stopped changing hands.
    async fn until_readers_stop_entering(&self, gate: &str) {
        let mut previous = None;
        for _ in 0..MAX_READER_STEPS {
            let Ok(holder) = self.backend.holder(gate).await else { return };
            let is_writer =
                holder.as_ref().is_some_and(|holder| holder.remaining > READER_GATE_TTL);
            let owner = holder.map(|holder| holder.owner);
            let is_unchanged = owner.is_some() && owner == previous;
            if is_writer || is_unchanged {
                return;
            }

            previous = owner;
            sleep(READER_STEP).await;
        }
    }
}
