//! Acquires several permits of a semaphore under one guard.
//!
//! A caller collects its permits while it holds the *gate*, `<name>#0`. Only one caller at a time
//! therefore holds some permits while it waits for others, which rules out a deadlock. It keeps
//! each permit that it gets, so callers of single permits cannot starve it.

use futures::{FutureExt, TryStreamExt, future::join_all, stream::FuturesUnordered};

use crate::client::guard::spans::IfHeld;
use crate::{
    backend::limits::headroom,
    client::{
        guard::LockGuard,
        locker::Locker,
        shared::{multi::AllGuard, overdraft::Overdraft},
        slots::Slots,
    },
    types::{AcquireError, LockParams, options::check_count},
};

impl Locker {
    /// Acquires `wanted` of a semaphore's `permits` under one guard, waiting until all are held.
    ///
    /// These calls are served in arrival order, and share the semaphore with [`permit`](Self::permit).
    /// The first in line keeps the permits that it has collected while it waits for the rest. No
    /// deadlock is possible, unless a caller already holds permits of the same semaphore. As in
    /// [`acquire_all`](Self::acquire_all), [`max_hold`](crate::LockOptions::max_hold) counts from the
    /// first grant, so it includes the wait for the rest.
    ///
    /// The calls queue for the lock `<name>#0`, so even with enough free permits, a call with a
    /// zero timeout fails while another is in progress.
    ///
    /// # Errors
    ///
    /// Returns [`AcquireError::Options`] at once unless `wanted` is between 1 and `permits`. See
    /// [`permit`](Self::permit) for the other errors. The caller holds no permit after an error.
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
    /// # async fn train() {}
    /// let three_of_five = locker.permits("gpu", 5, 3).await?;
    /// three_of_five.run(train()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn permits(
        &self,
        name: &str,
        permits: usize,
        wanted: usize,
    ) -> Result<AllGuard, AcquireError> {
        // The caller has already waited for headroom at the gate, and blocks others while it holds that.
        let params = LockParams { ignores_load: true, ..self.default_params()? };
        let slots = Slots::new(name, permits, self.identity(), params)?;
        check_count("the number of requested permits", wanted, permits)?;
        let locker = self.acquiring("permits of", name).provisional();
        locker.collect_permits(&slots, wanted).boxed().await
    }

    /// Acquires the gate, and collects `wanted` permits under it. Starts over if the gate or a permit
    /// is lost before all permits are held.
    async fn collect_permits(
        &self,
        slots: &Slots,
        wanted: usize,
    ) -> Result<AllGuard, AcquireError> {
        let params = self.default_params()?;
        let called = self.clock.now();
        let elapsed = || self.clock.now().since(called);
        let left = || params.wait.saturating_sub(elapsed());
        let gate_name = slots.lock_name(0);

        loop {
            // 1. Acquire the gate.
            let gate_params = LockParams { wait: left(), ..params };
            let acquire = self.backend.acquire(&gate_name, self.identity(), &gate_params, false);
            let gate: LockGuard = self
                .guarded(&gate_name, IfHeld::of(&gate_params), acquire)
                .await
                .map_err(|error| {
                    let cause = || "an earlier call is still collecting its permits".to_owned();
                    error.waited(elapsed()).held_because(cause)
                })?;

            // 2. Collect the permits while the gate is valid.
            let requests = self.take_slots(slots, wanted, LockParams { wait: left(), ..params });
            let loss = match gate.run_step(requests).await {
                None => self.expired(&gate, &params, elapsed()),
                Some(Err(error)) if headroom::is_refusal(&error) => error.waited(elapsed()),
                Some(Err(error)) => {
                    let cause = || format!("fewer than {wanted} permits are free");
                    return Err(error.waited(elapsed()).shared().held_because(cause));
                }
                Some(Ok((mut guards, overdraft))) => {
                    guards.sort_by(|a, b| a.resource().cmp(b.resource()));

                    // 3. Release the gate, and extend the permits, which have aged during the wait.
                    gate.release().await.ok();
                    join_all(guards.iter().map(|guard| guard.refresh(&params))).await;

                    let Some(lost) = guards.iter().find(|guard| guard.is_lost()) else {
                        return Ok(AllGuard::hand_over(guards, overdraft));
                    };
                    self.expired(lost, &params, elapsed())
                }
            };

            // 4. The gate or a permit was lost, or the client is at its limit on held locks. Start over
            //    if any time is left.
            if left().is_zero() {
                return Err(self.explain(loss, &gate_name));
            }
            tracing::debug!(lock = slots.name, "collecting the permits again");
        }
    }

    /// Takes `wanted` slots concurrently, each within `params.wait`.
    async fn take_slots(
        &self,
        slots: &Slots,
        wanted: usize,
        params: LockParams,
    ) -> Result<(Vec<LockGuard>, Overdraft), AcquireError> {
        let mut requests: FuturesUnordered<_> =
            (0..wanted).map(|_| self.take_slot(slots, params.wait)).collect();
        let mut guards = Vec::new();
        let mut overdraft = Overdraft::default();
        while let Some(guard) = requests.try_next().await? {
            overdraft.check(self, &guard, &params)?;
            guards.push(guard);
        }
        Ok((guards, overdraft))
    }
}
