//! Moves money between accounts, by a separate read and write under a fenced lock.
//!
//! The client writes even if it has lost the lock since the read, like one that was paused just
//! before its write. Only the bank's fence then protects the money, and the readers of the same lock.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::sleep;

use super::{
    super::{
        current,
        history::{Account, Call, Event, Id, Stored},
        plan::Recipe,
    },
    Dice,
    bank::{ACCOUNTS, Bank},
    client::Client,
    hold::Hold,
};
use crate::{FencingToken, LockGuard};

/// Makes the transfer `id`, and runs `work` between its read and its write. Returns `None` if it
/// ended before the write.
pub async fn transfer(
    bank: &dyn Bank,
    token: FencingToken,
    id: Id,
    dice: &Dice,
    work: impl Future<Output = ()>,
) -> Option<Stored> {
    // From here on, an earlier holder cannot change what this one reads.
    if bank.claim(token).await != Stored::Yes {
        return None;
    }
    let accounts = bank.read().await?;
    work.await;

    let from = dice.below(ACCOUNTS);
    let to = (from + 1 + dice.below(ACCOUNTS - 1)) % ACCOUNTS;
    let amount = i64::try_from(1 + dice.below(100)).unwrap();
    let changes = [(from, accounts[from].after(id, -amount)), (to, accounts[to].after(id, amount))];
    Some(bank.write(changes, token).await)
}

/// Reads the accounts before and after `work`, and returns the transfers that were stored in
/// between. Returns `None` if the bank failed.
pub async fn read_twice(
    bank: &dyn Bank,
    token: FencingToken,
    work: impl Future<Output = ()>,
) -> Option<Vec<Id>> {
    // Like `exclude_writers`, this also succeeds if the fence is already higher.
    if bank.claim(token).await == Stored::Unknown {
        return None;
    }
    let before = bank.inspect().await?;
    work.await;
    let after = bank.inspect().await?;
    if before == after {
        return Some(Vec::new());
    }

    let known: BTreeSet<_> = before.iter().flat_map(Account::transfers).collect();
    let found: BTreeSet<_> = after.iter().flat_map(Account::transfers).collect();
    Some(found.difference(&known).copied().collect())
}

/// Keeps making transfers and reading. The ledger has its own pace, so that it can keep one lock busy.
pub(super) async fn run(client: &Client) {
    let Some(bank) = client.bank() else { return };
    loop {
        sleep(client.dice.up_to(client.plan().transfer_pause * 2)).await;
        if client.dice.chance(30) {
            read_under_lock(client, bank).await;
        } else {
            transfer_under_lock(client, bank).await;
        }
    }
}

/// Holds that need renewals take a similar share of the time at any pace.
fn hold_time(client: &Client) -> Duration {
    let plan = client.plan();
    let is_long = client.dice.up_to(plan.ttl * 3) < plan.transfer_pause && !client.is_recovering();
    client.dice.up_to(if is_long { plan.ttl * 3 / 2 } else { plan.transfer_pause })
}

async fn read_under_lock(client: &Client, bank: &dyn Bank) {
    let name = client.plan().lock(Recipe::Ledger);
    let since = client.now();
    let locker = client.waiter();
    let read = async |guard: &LockGuard, token: FencingToken| {
        let mut hold = Hold::shared(client, guard, token, since);
        let changed_by = read_twice(bank, token, hold.keep(hold_time(client))).await?;
        Some(Event::ReadTwice { hold: hold.id, changed_by })
    };

    // A reader may only rely on what it has read once the call has succeeded.
    let run = current::run_shared(&locker, &name, read);
    if let Ok(Some(event)) = client.call(Call::Acquire(Recipe::Ledger), run).await {
        client.append(event);
    }
}

async fn transfer_under_lock(client: &Client, bank: &dyn Bank) {
    let plan = client.plan();
    let name = plan.lock(Recipe::Ledger);
    let since = client.now();
    let locker = client.waiter();
    let acquire = locker.acquire_fenced(&name);
    let Ok(guard) = client.call(Call::Acquire(Recipe::Ledger), acquire).await else { return };

    let duration = hold_time(client);
    let mut hold = Hold::fenced(client, &guard, since);
    let id = hold.id;
    let work = async {
        hold.keep(duration).await;
        if client.delays_write.get() {
            client.append(Event::WriteDelayed { hold: id });
        }
        while client.delays_write.get() {
            sleep(plan.ttl / 100).await;
        }
    };
    if let Some(stored) = transfer(bank, guard.token(), id, &client.dice, work).await {
        client.append(Event::Transferred { hold: id, stored });
    }
}
