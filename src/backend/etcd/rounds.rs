//! Sends one request in rounds, until a member replies or its time is up.
//!
//! 1. A round tries each member once. After the [hedge delay](Members::hedge_delay), it also tries the next one.
//! 2. Between rounds, the request waits for its turn in the client's [backoff](super::backoff).
//! 3. The reply to any earlier copy is accepted throughout. Unless the request is a renewal, that lasts for at least
//!    [`RETRY_TIMEOUT`] from the first copy.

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
    backend::capacity::Permit,
    runtime::due_after,
    types::{NodeFailure, NodeOutcome, NodeReports},
};

/// The result of one copy of a request.
struct Finished<'a, T> {
    /// The number of earlier copies.
    turn: usize,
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

impl Members {
    pub(super) async fn send<'a, T: Reply, F: Future<Output = Result<T, Error>>>(
        &'a self,
        class: Class,
        mut slot: Option<SemaphorePermit<'a>>,
        end: Instant,
        call: impl Fn(Arc<Client>) -> F,
    ) -> Outcome<T> {
        let limit =
            if class.is_renewal() { end.duration_since(Instant::now()) } else { Duration::ZERO };
        let after = limit.max(RETRY_TIMEOUT);
        let (started, last_reply) = (Instant::now(), end.max(due_after(RETRY_TIMEOUT)));
        let mut failed = failures(Vec::new());
        let (mut next_round, mut failing_since) = (due_after(POLL_INTERVAL), None);
        let mut pending = FuturesUnordered::new();
        let first = self.preferred.load(Ordering::Relaxed);
        for (turn, (index, member)) in self.all.iter().enumerate().cycle().skip(first).enumerate() {
            let (sent, delay) = (Instant::now(), self.hedge_delay());
            let reply = timeout(after, member.call(&call));
            let permit = Permit::take(&member.in_flight, class.reported_as(), usize::MAX);
            pending.push(async move {
                let _permit = permit;
                let result = reply.await.unwrap_or(Err(NodeFailure::Timeout { after }));
                Finished { turn, index, member, result }
            });
            let (member, failure) = match timeout(delay, conclusive(&mut pending, Some(turn))).await
            {
                Ok(Some(finished)) => match self.respond(finished, turn) {
                    Ok(response) => return Ok(response),
                    Err(failure) => failure,
                },
                Ok(None) | Err(_) => (&**member, NodeFailure::Timeout { after: delay }),
            };
            let (is_final, is_first_round) = (is_final(&failure), turn < self.all.len());
            if !is_final && is_first_round {
                member.suspected.notify_one();
            }
            if matches!(failure, NodeFailure::Timeout { .. }) {
                member.reconnect_if_unresponsive(sent);
            }
            failed.reports.push(member.report(failure));
            if is_final {
                break;
            }
            if failed.reports.len() < self.all.len() {
                continue;
            }
            if is_first_round && Instant::now() < end && !member.is_closed() {
                tracing::warn!("no etcd member replied: {failed}");
            }
            let since = failing_since.get_or_insert(sent);
            let pause = self.pause(class, next_round, end, since);
            match self.between_rounds(class, &mut slot, &mut pending, end, last_reply, pause).await
            {
                Next::Round => failed.reports.clear(),
                Next::Late(finished) => {
                    let report = |(member, failure): (&Member, _)| vec![member.report(failure)];
                    return self.respond(finished, turn).map_err(report).map_err(NodeReports::new);
                }
                Next::End => break,
            }
            next_round = due_after(POLL_INTERVAL);
        }
        Err(with_total_wait(failed, started.elapsed()))
    }

    /// `last_turn` is that of the latest copy.
    fn respond<'a, T>(
        &self,
        Finished { turn, index, member, result }: Finished<'a, T>,
        last_turn: usize,
    ) -> Result<Response<T>, (&'a Member, NodeFailure)> {
        let value = result.map_err(|failure| (member, failure))?;
        self.prefer(index);
        if turn >= self.all.len() {
            self.backoff.recover();
        }
        Ok(Response { value, node: member.name.clone(), is_repeated: last_turn > 0 })
    }

    /// Waits until the next round may start. Returns `false` if the time is up first.
    async fn pause(
        &self,
        class: Class,
        earliest: Instant,
        end: Instant,
        since: &mut Instant,
    ) -> bool {
        if Instant::now() >= end {
            return false;
        }
        sleep_until(earliest).await;
        !class.backs_off() || timeout_at(end, self.backoff.turn(since)).await.is_ok()
    }

    async fn between_rounds<'a, 'm, T>(
        &'a self,
        class: Class,
        slot: &mut Option<SemaphorePermit<'a>>,
        pending: &mut (impl Stream<Item = Finished<'m, T>> + Unpin),
        end: Instant,
        last_reply: Instant,
        pause: impl Future<Output = bool>,
    ) -> Next<'m, T> {
        let mut pause = pin!(pause);
        let late = tokio::select! {
            biased;
            late = conclusive(pending, None) => Ok(late),
            is_repeated = &mut pause => Err(is_repeated),
        };
        match late {
            Ok(Some(finished)) => Next::Late(finished),
            // Nothing is in flight, so the capacity is free for the first requests of other calls.
            Ok(None) if class.backs_off() => {
                *slot = None;
                if !pause.await {
                    return Next::End;
                }
                let Ok(free) = timeout_at(end, self.slot(class)).await else { return Next::End };
                *slot = free;
                Next::Round
            }
            Ok(None) => {
                if pause.await {
                    Next::Round
                } else {
                    Next::End
                }
            }
            Err(true) => Next::Round,
            Err(false) if class.is_renewal() => Next::End,
            Err(false) => {
                let late = timeout_at(last_reply, conclusive(pending, None)).await;
                late.ok().flatten().map_or(Next::End, Next::Late)
            }
        }
    }
}

/// Waits for a reply, a final failure or the failure of the `current` turn. Returns `None` once nothing is in flight.
async fn conclusive<'a, T>(
    pending: &mut (impl Stream<Item = Finished<'a, T>> + Unpin),
    current: Option<usize>,
) -> Option<Finished<'a, T>> {
    loop {
        let finished = pending.next().await?;
        // Other failures were already reported as timeouts.
        if Some(finished.turn) == current || finished.result.as_ref().err().is_none_or(is_final) {
            return Some(finished);
        }
    }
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
