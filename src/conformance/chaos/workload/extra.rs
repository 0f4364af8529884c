//! The steps of [`Recipe::EXTRA`]. A client of the previous release contends for the same locks.

use std::time::Duration;

use futures::{
    StreamExt,
    channel::mpsc,
    future::{join, join_all},
};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{
    super::{
        current,
        history::{Call, Event, Mode},
        plan::Recipe,
    },
    client::Client,
    hold::{Hold, keep_and_end},
    operator,
    spawned::ClosureEnd,
};
use crate::{FencedGuard, LeadError, Locker, Partitions};

const PARTITIONS: usize = 4;
const PERMITS: usize = 3;

/// Joins the replicas for a while.
pub(super) async fn partitions(client: &Client) {
    let name = format!("{}partitions", client.plan().prefix);
    let ttl = client.plan().ttl;
    let since = client.now();
    let term = async |guard: &FencedGuard, lender: Option<ClosureEnd>| {
        let mut hold = Hold::fenced(client, guard, since);
        hold.keep_lent_with_work(client.dice.up_to(ttl * 4), lender).await;
    };

    let duration = client.dice.up_to(ttl * 6);
    let for_a_while = async {
        if client.dice.chance(60) {
            // Some calls are dropped before they have drained.
            let lead = lead_and_drain(&client.locker, &name, PARTITIONS, duration, term);
            timeout(client.dice.up_to(ttl * 12), lead).await.unwrap_or(Ok(()))
        } else {
            let lead = client
                .locker
                .lead_partitions(&name, PARTITIONS, async |guard, _| term(guard, None).await);
            timeout(duration, lead).await.map_or(Ok(()), |ended| ended.map(drop))
        }
    };
    client.append(Event::JoiningPartitions);
    client.call(Call::Acquire(Recipe::Partitions), for_a_while).await.ok();
}

/// Leads partitions for `duration`, and then drains them.
async fn lead_and_drain(
    locker: &Locker,
    name: &str,
    count: usize,
    duration: Duration,
    term: impl AsyncFn(&FencedGuard, Option<ClosureEnd>) + Copy,
) -> Result<(), LeadError> {
    // The workload is not `Send`, so each task lends it the guard, as it would to a blocking task.
    let (sender, terms) = mpsc::unbounded();
    let owning = async move |guard, _| {
        let (finish, finished) = oneshot::channel::<()>();
        let (_running, ended) = oneshot::channel();
        sender.unbounded_send((guard, finish, ended)).ok();
        finished.await
    };
    let partitions = Partitions::new(count).drain_timeout(Duration::from_secs(2));
    let lead = locker.lead_partitions_until(name, partitions, sleep(duration), owning);

    let work = terms.for_each_concurrent(None, async |(guard, finish, ended)| {
        let token = guard.cancellation_token();
        let is_finished = token.run_until_cancelled(term(&guard, Some(ended))).await.is_some();
        drop(guard);
        if is_finished {
            finish.send(()).ok();
        }
    });
    join(lead, work).await.0
}

pub(super) async fn hold_revocable(client: &Client) {
    let name = client.plan().lock(Recipe::Revocation);
    let since = client.now();
    let locker = client.waiter();
    let acquire = async {
        if client.dice.chance(50) {
            let guard = current::acquire_shared(&locker, &name).await;
            guard.map(|guard| (None, guard, current::READER))
        } else {
            let guard = locker.acquire_fenced(&name).await;
            guard.map(|guard| (Some(guard.token().get()), guard.into(), Mode::Exclusive))
        }
    };
    if let Ok((token, guard, mode)) = client.call(Call::Acquire(Recipe::Revocation), acquire).await
    {
        let duration = client.dice.up_to(client.plan().ttl);
        keep_and_end(client, guard, (&name, mode), (token, since), duration).await;
    }
}

pub(super) async fn revoke(client: &Client) {
    let name = client.plan().lock(Recipe::Revocation);
    client.idle(client.dice.up_to(client.plan().ttl * 3)).await;
    if client.is_recovering() {
        return;
    }
    let Ok(Some(found)) = client.locker.holder(&name).await else { return };
    for holder in operator::targets(client, &name, found).await {
        let reader = operator::reading_client(&holder);
        client.append(Event::Revoking { lock: name.clone(), reader });
        client.locker.revoke(&name, &holder).await.ok();
    }
}

pub(super) async fn permits(client: &Client) {
    let name = client.plan().lock(Recipe::PermitSets);
    let lock = (&*name, Mode::Permit(PERMITS));
    let call = Call::Acquire(Recipe::PermitSets);
    let since = client.now();
    let locker = client.waiter();
    let duration = client.hold_time();

    let wanted = 1 + client.dice.below(PERMITS);
    if wanted == 1 {
        if let Ok(guard) = client.call(call, locker.permit(&name, PERMITS)).await {
            keep_and_end(client, guard, lock, (None, since), duration).await;
        }
    } else if let Ok(all) = client.call(call, locker.permits(&name, PERMITS, wanted)).await {
        let holds = all.guards().iter().map(|guard| Hold::new(client, guard, lock, None, since));
        join_all(holds.map(async |mut hold| hold.keep(duration).await)).await;
    }
}
