//! Runs a job once under its lock, and records the outcome.

use std::{
    convert::Infallible,
    fmt::Display,
    pin::pin,
    time::{Duration, SystemTime},
};

use futures::{TryFutureExt, future::join_all};
use tokio::time::sleep;

use super::{MAX_SLEEP, Run, Scheduler};
use crate::{
    backend::{
        interface::{Lease, NewRecord, RecordKind},
        metrics,
    },
    client::{
        guard::fenced_guard::FencedGuard,
        jobs::completion::Unconfirmed,
        locker::{loss_cause::Hold, run::while_held},
    },
    types::{
        AcquireError, Retention,
        history::Retry,
        millis,
        retention::occurrence_key,
        schedule::{MAX_SKEW, system_time},
    },
};

impl Scheduler<'_> {
    /// Returns whether the run succeeded. `failures` counts this replica's earlier attempts.
    pub(super) async fn attempt<E: Display>(
        &self,
        mut run: Run,
        failures: u32,
        job: impl AsyncFnOnce(&FencedGuard, SystemTime) -> Result<(), E>,
    ) -> Result<bool, AcquireError> {
        let Self { locker, name, .. } = *self;
        let (lease, began) = (run.guard.lease(), locker.clock.now());
        let hold = Hold::new(locker, run.guard.lease());
        let ended = {
            let body =
                pin!(job(&run.guard, system_time(run.at)).map_err(|error| format!("{error:#}")));
            tokio::select! {
                biased;
                ended = while_held(&lease, body) => ended,
                never = self.repair_records(&*lease) => match never {},
            }
        };
        let took = locker.clock.now().since(began);
        let (at_ms, attempt) = (run.at, failures.saturating_add(1));
        let Some(result) = ended else {
            let cause = hold.loss_cause();
            tracing::warn!(
                job = name,
                at_ms,
                attempt,
                cause,
                "job cancelled because its lock was lost"
            );
            metrics::job_ran(name, "lost", took);
            return Ok(false);
        };
        run.history.end_run(run.occurrence, took, result.as_ref().err().map(String::as_str));
        let Err(error) = result else {
            tracing::info!(job = name, at_ms, attempt, "job succeeded");
            metrics::job_succeeded(name, self.now());
            let outcome =
                if self.record_success(run, took).await { "succeeded" } else { "unconfirmed" };
            metrics::job_ran(name, outcome, took);
            return Ok(true);
        };
        tracing::warn!(job = name, at_ms, attempt, error, "job failed");
        metrics::job_ran(name, "failed", took);
        let occurrence = run.occurrence;
        if let Some(occurrence) = occurrence {
            let due = self.now().saturating_add(millis(occurrence.backoff(failures)));
            let needs_standby = attempt >= self.schedule.attempts;
            run.history.plan_retry(&self.schedule, occurrence, Retry { due, needs_standby });
        }
        // Holding the lock makes the waiting replicas back off too.
        let _guard = self.record_outcome(run).await;
        if let Some(occurrence) = occurrence {
            let backoff = occurrence.backoff(failures).min(occurrence.left(self.now()));
            tokio::select! {
                biased;
                paused = self.pause(backoff) => paused?,
                () = self.monitor.until(|polled| polled.trigger.is_pending(self.now())) => {}
            }
        }
        Ok(false)
    }

    /// Repairs the records on restarted nodes, which other clients cannot do while the lock is held.
    async fn repair_records(&self, lease: &dyn Lease) -> Infallible {
        loop {
            sleep(MAX_SLEEP).await;
            join_all(RecordKind::STATES.map(|kind| lease.read(kind, self.name, Duration::ZERO)))
                .await;
        }
    }

    /// Stores the history even if the future is dropped, and returns the guard.
    async fn record_outcome(&self, Run { guard, mut history, .. }: Run) -> Option<FencedGuard> {
        let task = async move {
            let lease = guard.lease();
            if let Err(nodes) =
                lease.write(lease.name(), &NewRecord::History(history.revise())).await
            {
                tracing::warn!(job = lease.name(), %nodes, "cannot store the job's outcome");
            }
            guard
        };
        self.locker.background.spawn(task).await.ok()
    }

    /// Releases the lock. Returns false if the occurrence may run again.
    async fn record_success(&self, mut run: Run, took: Duration) -> bool {
        let Some(occurrence) = run.occurrence else {
            self.record_outcome(run).await;
            return true;
        };
        let key = occurrence_key(self.name, run.at);
        let retention = Retention::After(occurrence.left(self.now()).saturating_add(MAX_SKEW));
        let history = Some(NewRecord::History(run.history.revise()));
        let cause =
            match self.locker.complete(run.guard.into(), key, retention, took, history).await {
                Ok(()) => return true,
                Err(Unconfirmed::Record(nodes)) => {
                    format!("its completion was not recorded [{nodes}]")
                }
                Err(Unconfirmed::Ownership(error)) => error.to_string(),
            };
        tracing::warn!(job = self.name, at_ms = run.at, cause, "the occurrence may run twice");
        false
    }
}
