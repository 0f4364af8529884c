//! Detaches locks, and resumes the tickets that the runner delivers.

use tokio::time::sleep;

use super::{
    super::{
        history::{Call, Event, Id, Outcome, micros},
        plan::Recipe,
    },
    client::Client,
    hold::Hold,
};
use crate::{DetachError, FencedGuard, ResumeError, Ticket};

pub(super) async fn issue(client: &Client) {
    let name = client.plan().lock(Recipe::Tickets);
    let since = client.now();
    let name = name + client.dice.pick(&["", "-b", "-c"]);
    let locker = client.caller();
    let acquire = locker.try_acquire_fenced(&name);
    if let Ok(guard) = client.call(Call::Acquire(Recipe::Tickets), acquire).await {
        let hold = keep(client, Hold::fenced(client, &guard, since)).await;
        if client.dice.chance(75) && !client.is_recovering() {
            detach(client, guard, hold).await;
        }
    } else if client.locker.is_ready() {
        let holder = client.locker.holder(&name).await.unwrap_or(None);
        if holder.is_some_and(|holder| holder.is_detached()) {
            client.append(Event::FoundDetached { lock: name, since });
        }
    }
}

/// Resumes a ticket after a random delay, holds its lock for a while, and sometimes detaches it
/// again. Each attempt is appended to the history, in which `id` identifies the ticket.
pub(super) async fn resume(client: &Client, id: Id, ticket: String) {
    let ticket: Ticket = ticket.parse().expect("a ticket's text must parse");
    client.idle(client.dice.any_scale_up_to(client.plan().ttl * 2)).await;

    // Like a real receiver, retry after a failure unless the ticket is gone.
    for _ in 0..3 {
        let since = client.now();
        client.append_at(since, Event::Resuming { ticket: id });

        match client.call(Call::Resume, client.caller().resume(&ticket)).await {
            Ok(guard) => {
                // A `Hold` records the grant, the renewals and the end of the work in the history.
                let hold = Hold::fenced(client, &guard, since);
                let outcome = Outcome::Ok;
                client.append(Event::Resumed { ticket: id, hold: Some(hold.id), outcome });

                let hold_id = keep(client, hold).await;

                // Detaching issues a new ticket. Otherwise, dropping the guard releases the lock,
                // as it always does in the recovery phase at the end of a schedule.
                if client.dice.chance(30) && !client.is_recovering() {
                    detach(client, guard, hold_id).await;
                }
                return;
            }
            Err(outcome) => {
                let is_final = outcome == Outcome::Gone;
                client.append(Event::Resumed { ticket: id, hold: None, outcome });
                if is_final {
                    return;
                }
            }
        }
        sleep(client.plan().pause).await;
    }
}

async fn keep(client: &Client, mut hold: Hold<'_>) -> Id {
    hold.keep(client.hold_time()).await;
    hold.id
}

async fn detach(client: &Client, guard: FencedGuard, hold: Id) {
    let keep_for = client.plan().ttl * 2;
    // Servers' clocks may run fast by the drift allowance.
    let until = client.now() + micros(keep_for.mul_f64(0.98));
    client.append(Event::Detaching { hold });
    if let Ok(ticket) = client.call(Call::Detach, guard.detach(keep_for)).await {
        client.append(Event::Detached { hold, ticket: ticket.to_string(), until });
    }
}

impl From<DetachError> for Outcome {
    fn from(error: DetachError) -> Self {
        if matches!(error, DetachError::Lost) {
            Self::Lost
        } else {
            Self::Unavailable(error.to_string())
        }
    }
}

impl From<ResumeError> for Outcome {
    fn from(error: ResumeError) -> Self {
        if let ResumeError::Acquire(error) = error {
            error.into()
        } else if matches!(error, ResumeError::Gone) {
            Self::Gone
        } else {
            Self::Rejected(error.to_string())
        }
    }
}
