//! Sends one request in rounds, until a member replies or its time is up.
//!
//! 1. A round tries each member once. If a member has not replied within the [hedge delay](Members::hedge_delay),
//!    the round also tries the next one.
//! 2. Between rounds, the request waits for its [turn](crate::backend::leased::outage). The pauses end once a
//!    repeated request or an acquisition succeeds, or a member recovers. Other successes prove nothing, because
//!    a full cluster still serves reads and keep-alives.
//! 3. The reply to any earlier copy is accepted throughout. Unless the request is a renewal, that lasts for at least
//!    [`RETRY_TIMEOUT`] from the first copy.
//!
//! A *copy* is one transmission of the request to one member. A *final* failure, such as a missing
//! permission, ends the request without further copies.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use etcd_client::{Client, Error};
use futures::{Stream, StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::SemaphorePermit,
    time::{Instant, sleep_until, timeout, timeout_at},
};

use super::{
    cluster::Reply,
    member::Member,
    members::{Class, Members, Outcome, Response, failures},
    timing::{POLL_INTERVAL, RETRY_TIMEOUT},
};
use crate::{
    backend::limits::{capacity::Permit, throttle::Share},
    runtime::due_after,
    types::{NodeFailure, NodeOutcome, NodeReports},
};

/// The result of one copy of a request.
struct Finished<'a, T> {
    /// The number of earlier copies.
    copy_number: usize,
    index: usize,
    member: &'a Member,
    result: Result<T, NodeFailure>,
}

/// What follows a round that has failed.
enum Next<'a, T> {
    Round,
    Late(Finished<'a, T>),
    End,
}

/// The first event after a round has failed.
enum Event<'a, T> {
    Late(Finished<'a, T>),
    NothingInFlight,
    PauseEnded,
    TimeIsUp,
}

impl Members {
    /// Sends copies of `call` to one member after another, starting with the preferred one. Returns
    /// the first reply, whose member becomes the preferred one, or the failures of the last round.
    ///
    /// Rounds are repeated until `end`. `slot` is the request's share of the capacity of `class`, and
    /// `share` that of the throttle.
    pub(super) async fn send<'a, T: Reply, F: Future<Output = Result<T, Error>>>(
        &'a self,
        class: Class,
        mut slot: Option<SemaphorePermit<'a>>,
        share: &mut Option<Share>,
        end: Instant,
        call: impl Fn(Arc<Client>) -> F,
    ) -> Outcome<T> {
        let timeout_per_copy = copy_timeout(class, end);
        let started = Instant::now();
        // Copies that are still in flight at `end` may be awaited until this time.
        let last_reply = end.max(due_after(RETRY_TIMEOUT));
        // Rounds start at least `POLL_INTERVAL` apart, even if every member fails at once.
        let mut next_round = due_after(POLL_INTERVAL);
        // The failures of the current round, and the copies in flight from all rounds.
        let mut failed = failures(Vec::new());
        let mut in_flight = FuturesUnordered::new();

        // The rotation is endless, and each pass over the members is one round.
        let first = self.preferred.load(Ordering::Relaxed);
        let rotation = self.all.iter().enumerate().cycle().skip(first);
        for (copy_number, (index, member)) in rotation.enumerate() {
            // 1. Send a copy to this member.
            let sent = Instant::now();
            let hedge_delay = self.hedge_delay();
            let reply = timeout(timeout_per_copy, member.call(&call));
            // Counts the copy in the member's status while it is in flight, without a limit.
            let permit = Permit::take(&member.in_flight, class.reported_as(), usize::MAX);
            in_flight.push(async move {
                let _permit = permit;
                let result =
                    reply.await.unwrap_or(Err(NodeFailure::Timeout { after: timeout_per_copy }));
                Finished { copy_number, index, member, result }
            });

            // 2. Wait up to the hedge delay for its result, or for a reply to an earlier copy. A
            // slower copy counts as timed out, but stays in flight and can still succeed.
            let outcome =
                self.wait_for_copy(&mut in_flight, member, copy_number, hedge_delay).await;
            let (failed_member, failure) = match outcome {
                Ok(response) => return Ok(response),
                Err(member_and_failure) => member_and_failure,
            };

            // 3. Record the failure, which may also trigger a probe or a reconnection of the member.
            // Unless it is final, continue with the next member of this round.
            let is_final = is_final(&failure);
            self.handle_failure(failed_member, &failure, class, copy_number, sent);
            failed.reports.push(failed_member.report(failure));
            if is_final {
                break;
            }
            let has_untried_members = failed.reports.len() < self.all.len();
            if has_untried_members {
                continue;
            }

            // 4. Every member has failed. Wait for the next round, or for a late reply.
            if !failed_member.is_closed() {
                self.outage_log.request_failed(&failed);
            }
            if in_flight.is_empty() {
                // The backoff paces the retries, and the callers behind this one need the error.
                *share = None;
            }
            if class.backs_off() {
                self.retries.record_failure();
            }
            let pause = self.pause(class, next_round, end);
            let next =
                self.between_rounds(class, &mut slot, &mut in_flight, end, last_reply, pause);
            match next.await {
                Next::Round => failed.reports.clear(),
                // A pending copy has succeeded, or has met a final failure.
                Next::Late(finished) => {
                    return self.accept_reply(finished, copy_number).map_err(
                        |(member, failure)| NodeReports::new(vec![member.report(failure)]),
                    );
                }
                Next::End => break,
            }
            next_round = due_after(POLL_INTERVAL);
        }

        // In each timeout, report how long the whole request waited instead of the hedge delay.
        Err(with_total_wait(failed, started.elapsed()))
    }

    /// Waits for the result of the latest copy, which was sent to `member`. An earlier copy ends
    /// the wait too, with a reply or a final failure. After `hedge_delay`, returns a timeout.
    async fn wait_for_copy<'a, T>(
        &self,
        in_flight: &mut (impl Stream<Item = Finished<'a, T>> + Unpin),
        member: &'a Member,
        latest_copy: usize,
        hedge_delay: Duration,
    ) -> Result<Response<T>, (&'a Member, NodeFailure)> {
        match timeout(hedge_delay, conclusive(in_flight, Some(latest_copy))).await {
            Ok(Some(finished)) => self.accept_reply(finished, latest_copy),
            Ok(None) | Err(_) => Err((member, NodeFailure::Timeout { after: hedge_delay })),
        }
    }

    /// Logs a failed copy, and has the member probed or reconnected if the failure calls for it.
    fn handle_failure(
        &self,
        member: &Member,
        failure: &NodeFailure,
        class: Class,
        copy_number: usize,
        sent: Instant,
    ) {
        let is_final = is_final(failure);
        let is_first_round = copy_number < self.all.len();
        if is_final || is_first_round {
            tracing::debug!(node = %member.name, ?class, cause = %failure, "request failed");
        }
        if !is_final && is_first_round {
            // Makes the member's monitor probe it early.
            member.suspected.notify_one();
        }
        if matches!(failure, NodeFailure::Timeout { .. }) {
            member.reconnect_if_unresponsive(sent);
        }
    }

    /// Turns a successful copy into the response, and prefers its member from now on.
    ///
    /// `latest_copy` is the number of the copy that was sent last.
    fn accept_reply<'a, T>(
        &self,
        Finished { copy_number, index, member, result }: Finished<'a, T>,
        latest_copy: usize,
    ) -> Result<Response<T>, (&'a Member, NodeFailure)> {
        let value = result.map_err(|failure| (member, failure))?;
        if latest_copy > 0 {
            tracing::debug!(node = %member.name, retries = latest_copy, "member replied after a retry");
        }

        self.prefer(index);
        // A success after the first round shows that the cluster has recovered.
        if copy_number >= self.all.len() {
            self.retries.recover();
            self.outage_log.end();
        }
        Ok(Response { value, node: member.name.clone(), is_repeated: latest_copy > 0 })
    }

    /// Waits until the next round may start. Returns `false` if the time is up first.
    async fn pause(&self, class: Class, earliest: Instant, end: Instant) -> bool {
        if Instant::now() >= end {
            return false;
        }
        sleep_until(earliest).await;
        let left = end.duration_since(Instant::now());
        !class.backs_off() || self.retries.turn(class.retry_kind(), left).await
    }

    /// Waits after a failed round, and returns what follows: another round, the late result of a
    /// copy in flight, or the end of the request.
    ///
    /// `pause` returns `true` when the next round may start, or `false` if `end` comes first. In
    /// that case, a request other than a renewal still waits for its pending copies until
    /// `last_reply`.
    async fn between_rounds<'a, 'm, T>(
        &'a self,
        class: Class,
        slot: &mut Option<SemaphorePermit<'a>>,
        in_flight: &mut (impl Stream<Item = Finished<'m, T>> + Unpin),
        end: Instant,
        last_reply: Instant,
        pause: impl Future<Output = bool>,
    ) -> Next<'m, T> {
        let mut pause = pin!(pause);
        let event = tokio::select! {
            biased;
            late = late_result(in_flight) => late.map_or(Event::NothingInFlight, Event::Late),
            may_repeat = &mut pause => if may_repeat { Event::PauseEnded } else { Event::TimeIsUp },
        };

        match event {
            Event::Late(finished) => Next::Late(finished),
            // The backoff can be long, so other calls may use this request's slot during the pause.
            Event::NothingInFlight if class.backs_off() => {
                *slot = None;
                if !pause.await {
                    return Next::End;
                }
                let Ok(free) = timeout_at(end, self.slot(class)).await else { return Next::End };
                *slot = free;
                Next::Round
            }
            // Without backoff, the pause is short, and the request keeps its slot.
            Event::NothingInFlight => {
                if pause.await {
                    Next::Round
                } else {
                    Next::End
                }
            }
            Event::PauseEnded => Next::Round,
            Event::TimeIsUp if class.is_renewal() => Next::End,
            Event::TimeIsUp => match timeout_at(last_reply, late_result(in_flight)).await {
                Ok(Some(finished)) => Next::Late(finished),
                Ok(None) | Err(_) => Next::End,
            },
        }
    }
}

/// How long one copy of a request may stay in flight.
fn copy_timeout(class: Class, end: Instant) -> Duration {
    if class.is_renewal() {
        end.duration_since(Instant::now()).max(RETRY_TIMEOUT)
    } else {
        RETRY_TIMEOUT
    }
}

/// Waits for a reply, a final failure or the failure of the `current` copy. Returns `None` once
/// nothing is in flight.
async fn conclusive<'a, T>(
    in_flight: &mut (impl Stream<Item = Finished<'a, T>> + Unpin),
    current: Option<usize>,
) -> Option<Finished<'a, T>> {
    loop {
        let finished = in_flight.next().await?;
        match &finished.result {
            // The failure of an earlier copy was already reported as a timeout.
            Err(failure) if Some(finished.copy_number) != current && !is_final(failure) => {}
            Ok(_) | Err(_) => return Some(finished),
        }
    }
}

/// Waits between rounds for a reply or a final failure. Returns `None` once nothing is in flight.
fn late_result<'a, T>(
    in_flight: &mut (impl Stream<Item = Finished<'a, T>> + Unpin),
) -> impl Future<Output = Option<Finished<'a, T>>> {
    let current_copy = None;
    conclusive(in_flight, current_copy)
}

/// Replaces the hedge delay in each timeout with the time that the request has waited, in tenths of a second.
fn with_total_wait(mut failed: NodeReports, waited: Duration) -> NodeReports {
    let excess = Duration::from_nanos((waited.subsec_nanos() % 100_000_000).into());
    for report in &mut failed.reports {
        if let NodeOutcome::Failed(NodeFailure::Timeout { after }) = &mut report.outcome {
            *after = waited.saturating_sub(excess);
        }
    }
    failed
}

fn is_final(failure: &NodeFailure) -> bool {
    matches!(failure, NodeFailure::Unfit { .. })
}
