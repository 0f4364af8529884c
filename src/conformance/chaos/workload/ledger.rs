//! Moves money between accounts, by a separate read and write under a fenced lock.
//!
//! The client writes even if it has lost the lock since the read, like one that was paused just
//! before its write. Only the bank's fence then protects the money.

use tokio::time::sleep;

use super::{
    super::{
        history::{Call, Event, Id, Stored},
        plan::Recipe,
    },
    Dice,
    bank::{ACCOUNTS, Bank},
    client::Client,
    hold::Hold,
};
use crate::FencingToken;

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

/// Keeps making transfers. The ledger has its own pace, so that it can keep one lock busy.
pub(super) async fn run(client: &Client) {
    let Some(bank) = client.bank() else { return };
    loop {
        sleep(client.dice.up_to(client.plan().transfer_pause * 2)).await;
        transfer_under_lock(client, bank).await;
    }
}

async fn transfer_under_lock(client: &Client, bank: &dyn Bank) {
    let plan = client.plan();
    let name = plan.lock(Recipe::Ledger);
    let since = client.now();
    let locker = client.waiter();
    let acquire = locker.acquire_fenced(&name);
    let Ok(guard) = client.call(Call::Acquire(Recipe::Ledger), acquire).await else { return };

    // Holds that need renewals take a similar share of the time at any pace.
    let is_long = client.dice.up_to(plan.ttl * 3) < plan.transfer_pause && !client.is_recovering();
    let duration = client.dice.up_to(if is_long { plan.ttl * 3 / 2 } else { plan.transfer_pause });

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
