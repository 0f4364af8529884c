//! A baseline that sends only the lock's raw commands, using the same Redis client.
//!
//! Each pair sends the acquire script to all servers and waits for a quorum, then does the same for
//! the release. There is no tracking of late replies, validity or renewal.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::pending, stream::FuturesUnordered};
use quorumlock::{
    fred::{
        clients::Client,
        interfaces::ClientLike,
        types::{
            CustomCommand, Value,
            config::{Config, ConnectionConfig, TcpConfig},
        },
    },
    node::script::Script,
};

use crate::locker::Failure;

const MARKER: &str = "floor:marker";
/// The prefix of an admitted node's marker.
const MARK: &str = "00000000000000000000000000000000\nstate: admitted";

pub struct Floor {
    clients: Vec<Client>,
    acquire: String,
    release: String,
    owners: AtomicU64,
}

/// A key that is set on a quorum.
pub struct Taken {
    key: String,
    owner: String,
}

impl Floor {
    pub async fn connect(urls: &[String]) -> Result<Self, Failure> {
        let mut clients = Vec::new();
        let (mut acquire, mut release) = (String::new(), String::new());
        for url in urls {
            let client = client(url).await?;
            call(&client, "SET", vec![MARKER.into(), MARK.into()]).await?;
            acquire = load(&client, &Script::Acquire.text_for("the floor")).await?;
            release = load(&client, Script::Release.text()).await?;
            clients.push(client);
        }
        Ok(Self { clients, acquire, release, owners: AtomicU64::new(0) })
    }

    pub async fn acquire(&self, resource: &str, ttl: Duration) -> Result<Taken, Failure> {
        let owner = format!("{:032x}", self.owners.fetch_add(1, Ordering::Relaxed));
        let taken = Taken { key: format!("floor:lock:{resource}"), owner };
        let ttl = ttl.as_millis().to_string();
        // No fencing token and no queueing.
        let numbers = [ttl.as_str(), "0", "0", "-"];
        self.quorum(arguments(&self.acquire, &taken, &numbers)).await?;
        Ok(taken)
    }

    pub async fn release(&self, taken: Taken) -> Result<(), Failure> {
        self.quorum(arguments(&self.release, &taken, &[])).await
    }

    async fn quorum(&self, args: Vec<Value>) -> Result<(), Failure> {
        let calls = self.clients.iter().map(|client| call(client, "EVALSHA", args.clone()));
        // `FuturesUnordered` wakes its task again after polling all its futures. An extra pending
        // future avoids that.
        let calls = calls.map(FutureExt::left_future).chain([pending().right_future()]);
        let mut calls: FuturesUnordered<_> = calls.collect();
        let mut missing = self.clients.len() / 2 + 1;
        while let Some(reply) = calls.next().await {
            let is_granted = reply?.as_str().is_some_and(|reply| reply.starts_with("1 "));
            missing -= usize::from(is_granted);
            if missing == 0 {
                return Ok(());
            }
        }
        Err("no quorum".into())
    }
}

fn arguments(digest: &str, taken: &Taken, numbers: &[&str]) -> Vec<Value> {
    let keys = ["5", &taken.key, MARKER, "floor:fence", "floor:max", "floor:wait", &taken.owner];
    let all = [digest].into_iter().chain(keys).chain(numbers.iter().copied()).chain([MARK]);
    all.map(Value::from).collect()
}

/// Connects with the same settings as the library.
async fn client(url: &str) -> Result<Client, Failure> {
    let connection = ConnectionConfig {
        tcp: TcpConfig { nodelay: Some(true), ..TcpConfig::default() },
        ..ConnectionConfig::default()
    };
    let client = Client::new(Config::from_url(url)?, None, Some(connection), None);
    client.init().await?;
    Ok(client)
}

async fn load(client: &Client, text: &str) -> Result<String, Failure> {
    let reply = call(client, "SCRIPT", vec!["LOAD".into(), text.into()]).await?;
    reply.into_string().ok_or_else(|| "no digest".into())
}

async fn call(client: &Client, command: &'static str, args: Vec<Value>) -> Result<Value, Failure> {
    let command = CustomCommand::new_static(command, None::<u16>, false);
    Ok(client.custom(command, args).await?)
}
