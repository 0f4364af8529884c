//! Moves money between accounts, by a separate read and write under a fenced lock.
//!
//! The client writes even if it has lost the lock since the read, like one that was paused just
//! before its write. Only the bank's fence then protects the money.

use futures::{FutureExt, future::LocalBoxFuture};
use tokio::time::sleep;

use super::{
    super::{
        history::{Account, Call, Event, Id, Stored},
        plan::Recipe,
    },
    Dice,
    client::Client,
    hold::Hold,
};
use crate::{FencingToken, fenced::memory::Resources};

pub const ACCOUNTS: usize = 4;

pub type Accounts = [Account; ACCOUNTS];

/// The storage of the accounts. It is shared by all clients, and no fault affects it.
pub trait Bank {
    /// Raises the fence.
    fn claim(&self, token: FencingToken) -> LocalBoxFuture<'_, Stored>;

    /// Reads all accounts at once.
    fn read(&self) -> LocalBoxFuture<'_, Option<Accounts>>;

    /// Replaces two accounts at once, unless the token is stale.
    fn write(
        &self,
        changes: [(usize, Account); 2],
        token: FencingToken,
    ) -> LocalBoxFuture<'_, Stored>;
}

/// A bank for clients in this process.
#[derive(Default)]
pub struct MemoryBank(Resources<Accounts>);

impl MemoryBank {
    const RESOURCE: &str = "accounts";

    fn change(&self, token: FencingToken, change: impl FnOnce(&mut Accounts)) -> Stored {
        match self.0.write(Self::RESOURCE, token, change) {
            Ok(()) => Stored::Yes,
            Err(_) => Stored::Stale,
        }
    }
}

impl Bank for MemoryBank {
    fn claim(&self, token: FencingToken) -> LocalBoxFuture<'_, Stored> {
        async move { self.change(token, |_| ()) }.boxed_local()
    }

    fn read(&self) -> LocalBoxFuture<'_, Option<Accounts>> {
        async { Some(self.0.get(Self::RESOURCE).unwrap_or_default()) }.boxed_local()
    }

    fn write(
        &self,
        changes: [(usize, Account); 2],
        token: FencingToken,
    ) -> LocalBoxFuture<'_, Stored> {
        let replace = |accounts: &mut Accounts| {
            for (index, account) in changes {
                accounts[index] = account;
            }
        };
        async move { self.change(token, replace) }.boxed_local()
    }
}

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
    if let Some(stored) = transfer(bank, guard.token(), id, &client.dice, hold.keep(duration)).await
    {
        client.append(Event::Transferred { hold: id, stored });
    }
}
