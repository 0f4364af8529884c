//! The fenced storage of the ledger's accounts.

use futures::{FutureExt, future::LocalBoxFuture};

use super::super::history::{Account, Stored};
use crate::{FencingToken, fenced::memory::Resources};

pub const ACCOUNTS: usize = 4;

pub type Accounts = [Account; ACCOUNTS];

/// The storage of the accounts. It is shared by all clients, and no fault affects it.
pub trait Bank {
    /// Raises the fence.
    fn claim(&self, token: FencingToken) -> LocalBoxFuture<'_, Stored>;

    /// Reads all accounts at once.
    fn read(&self) -> LocalBoxFuture<'_, Option<Accounts>>;

    /// Like [`read`](Self::read), for a client that will not write.
    fn inspect(&self) -> LocalBoxFuture<'_, Option<Accounts>> {
        self.read()
    }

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
