//! The accounts of a ledger on a Redis server, behind a fence.

use std::time::Duration;

use fred::{
    clients::Client,
    interfaces::ClientLike,
    types::{ClusterHash, CustomCommand, FromValue, config::Config},
};
use futures::{FutureExt, future::LocalBoxFuture};
use quorumlock::{
    FenceConnection, FencingToken,
    conformance::chaos::{
        Account, ClientId, Stored,
        workload::{ACCOUNTS, Accounts, Bank},
    },
    fenced::redis::{Fence, FencedScript, WriteError},
};
use tokio::{sync::OnceCell, time::sleep};

/// The name of the ledger that the workload writes.
pub(crate) const LEDGER: &str = "quorumlock";

/// While this key has a client's ID, that client waits between its read and its write.
pub(crate) const TRAP: &str = "trap";
/// The set of the ledgers in which it does.
pub(crate) const TRAPPED: &str = "trapped";

pub(crate) struct RedisBank {
    url: String,
    ledger: &'static str,
    reader: ClientId,
    /// Carries the commands that bypass the fence.
    connection: OnceCell<Client>,
    fenced: FenceConnection,
    fence: Fence,
    set_two: FencedScript,
}

impl RedisBank {
    /// Returns the accounts of `ledger` for the client `reader`, which is 0 for the runner.
    pub(crate) fn new(url: &str, ledger: &'static str, reader: ClientId) -> Self {
        Self {
            url: url.to_owned(),
            ledger,
            reader,
            connection: OnceCell::new(),
            fenced: FenceConnection::new(url).unwrap(),
            fence: Fence::of(ledger),
            set_two: FencedScript::new("redis.call('MSET', KEYS[1], ARGV[1], KEYS[2], ARGV[2])"),
        }
    }

    async fn connection(&self) -> &Client {
        let connect = async || {
            let client = Client::new(Config::from_url(&self.url).unwrap(), None, None, None);
            client.init().await.expect("a connection to the bank");
            client
        };
        self.connection.get_or_init(connect).await
    }

    pub(crate) async fn command<T: FromValue>(
        &self,
        name: &'static str,
        args: Vec<String>,
    ) -> Option<T> {
        let command = CustomCommand::new_static(name, ClusterHash::FirstKey, false);
        self.connection().await.custom(command, args).await.ok()
    }

    fn key(&self, account: usize) -> String {
        format!("{}:account:{account}", self.ledger)
    }

    async fn inspect_accounts(&self) -> Option<Accounts> {
        let keys = (0..ACCOUNTS).map(|account| self.key(account));
        decode_all(&self.command::<Vec<_>>("MGET", keys.collect()).await?)
    }

    async fn read_accounts(&self) -> Option<Accounts> {
        let keys = (0..ACCOUNTS).map(|account| self.key(account)).chain([TRAP.to_owned()]);
        let mut values: Vec<Option<String>> = self.command("MGET", keys.collect()).await?;

        let reader = Some(self.reader.to_string());
        let mut trap = values.pop()?;
        if trap == reader {
            self.command::<i64>("SADD", vec![TRAPPED.to_owned(), self.ledger.to_owned()]).await?;
        }
        while trap == reader {
            sleep(Duration::from_millis(10)).await;
            trap = self.command("GET", vec![TRAP.to_owned()]).await?;
        }

        decode_all(&values)
    }

    async fn write_accounts(&self, changes: [(usize, Account); 2], token: FencingToken) -> Stored {
        let keys = changes.each_ref().map(|(index, _)| self.key(*index));
        let values = changes.each_ref().map(|(_, account)| encode(account));
        let keys = keys.each_ref().map(String::as_str);
        let values = values.each_ref().map(String::as_bytes);
        stored(&self.fence.run(&self.fenced, &self.set_two, &keys, &values, token).await)
    }
}

impl Bank for RedisBank {
    fn claim(&self, token: FencingToken) -> LocalBoxFuture<'_, Stored> {
        async move { stored(&self.fence.claim(&self.fenced, token).await) }.boxed_local()
    }

    fn read(&self) -> LocalBoxFuture<'_, Option<Accounts>> {
        self.read_accounts().boxed_local()
    }

    fn inspect(&self) -> LocalBoxFuture<'_, Option<Accounts>> {
        self.inspect_accounts().boxed_local()
    }

    fn write(
        &self,
        changes: [(usize, Account); 2],
        token: FencingToken,
    ) -> LocalBoxFuture<'_, Stored> {
        self.write_accounts(changes, token).boxed_local()
    }
}

fn encode(Account { balance, journal }: &Account) -> String {
    format!("{balance} {journal}")
}

fn decode(value: &str) -> Account {
    let (balance, journal) = value.split_once(' ').unwrap();
    Account { balance: balance.parse().unwrap(), journal: journal.to_owned() }
}

fn decode_all(values: &[Option<String>]) -> Option<Accounts> {
    let accounts = values.iter().map(|value| value.as_deref().map_or_default(decode));
    accounts.collect::<Vec<_>>().try_into().ok()
}

fn stored<T>(result: &Result<T, WriteError>) -> Stored {
    match result {
        Ok(_) => Stored::Yes,
        Err(error) if error.is_stale() => Stored::Stale,
        Err(_) => Stored::Unknown,
    }
}
