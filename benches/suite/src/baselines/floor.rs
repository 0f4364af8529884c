//! The floor: the least work that a fenced lock with a queue can do on one Redis server.
//!
//! A bare fred client on an I/O thread batches concurrent requests. Its scripts only check the
//! marker, issue a token and look for waiters. It has no renewal, timeouts, cleanup, queueing or
//! reconnection, so it is a lower bound on the cost and not a usable lock.

use fred::{
    bytes::Bytes,
    prelude::{Client, ClientLike, Config, ConnectionConfig, TcpConfig, Value},
    types::CustomCommand,
};
use futures::{StreamExt, stream::FuturesOrdered};
use tokio::{
    runtime::Handle,
    sync::{mpsc, oneshot},
};

use crate::error::Failure;

const MAX_BATCH: usize = 128;
const MARKER_KEY: &str = "floor:marker";
const TOKEN_KEY: &str = "floor:max";
/// The part of the marker that the scripts compare.
const EPOCH: &str = "0123456789abcdef0123456789abcdef\nstate: admitted";
const TTL_MS: &str = "10000";

// Each script returns a positive number on success.

/// Keys: the lock, the marker and the token. Arguments: the owner, the TTL and the epoch.
const ACQUIRE: &str = "
if string.sub(redis.call('GET', KEYS[2]) or '', 1, 48) ~= ARGV[3] then return -1 end
if not redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then return 0 end
return redis.call('INCR', KEYS[3])";

/// Keys: the lock and its queue. Argument: the owner.
const RELEASE: &str = "
if redis.call('GET', KEYS[1]) ~= ARGV[1] or redis.call('EXISTS', KEYS[2]) == 1 then return 0 end
return redis.call('DEL', KEYS[1])";

/// Keys: the marker, the token, the locks, and the queues of the released locks.
/// Arguments: the epoch, the TTL, the numbers of acquisitions and releases, and the owners.
const BATCH: &str = "
local KEYS, ARGV, call = KEYS, ARGV, redis.call
if string.sub(call('GET', KEYS[1]) or '', 1, 48) ~= ARGV[1] then return -1 end
local ttl, acquisitions, releases = ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
for i = 1, acquisitions do
  if not call('SET', KEYS[2 + i], ARGV[4 + i], 'NX', 'PX', ttl) then return 0 end
end
if releases > 0 then
  local first, last = 3 + acquisitions, 2 + acquisitions + releases
  if call('EXISTS', unpack(KEYS, last + 1)) > 0 then return 0 end
  local holders = call('MGET', unpack(KEYS, first, last))
  for i = 1, releases do
    if holders[i] ~= ARGV[4 + acquisitions + i] then return 0 end
  end
  call('DEL', unpack(KEYS, first, last))
end
return call('INCRBY', KEYS[2], acquisitions)";

#[derive(Clone)]
pub struct Floor(mpsc::UnboundedSender<Request>);

struct Request {
    is_release: bool,
    name: Bytes,
    owner: Bytes,
    succeeded: oneshot::Sender<bool>,
}

impl Floor {
    /// Connects to one server, and runs the connection on `runtime`.
    pub async fn connect(url: &str, runtime: &Handle) -> Result<Self, Failure> {
        let driver = runtime.spawn(Driver::connect(Config::from_url(url)?)).await??;
        let (sender, requests) = mpsc::unbounded_channel();
        runtime.spawn(driver.run(requests));
        Ok(Self(sender))
    }

    pub async fn pair(&self, name: &str) -> Result<(), Failure> {
        let name = Bytes::copy_from_slice(name.as_bytes());
        let owner = Bytes::from(format!("{:032x}@host:1234", rand::random::<u128>()));
        for is_release in [false, true] {
            let (succeeded, reply) = oneshot::channel();
            let request =
                Request { is_release, name: name.clone(), owner: owner.clone(), succeeded };
            self.0.send(request).map_err(|_| "the floor's driver has stopped")?;
            if !reply.await? {
                return Err("the floor's script failed or found the lock contended".into());
            }
        }
        Ok(())
    }
}

impl Request {
    fn lock_key(&self) -> Value {
        Value::Bytes([b"quorumlock:lock:", &*self.name].concat().into())
    }

    fn queue_key(&self) -> Value {
        Value::Bytes([b"quorumlock:wait:", &*self.name].concat().into())
    }

    fn owner(&self) -> Value {
        Value::Bytes(self.owner.clone())
    }
}

/// The connection and the digests of its scripts.
struct Driver {
    client: Client,
    acquire: Value,
    release: Value,
    batch: Value,
}

impl Driver {
    async fn connect(config: Config) -> Result<Self, Failure> {
        let tcp = TcpConfig { nodelay: Some(true), ..TcpConfig::default() };
        let connection = ConnectionConfig { tcp, ..ConnectionConfig::default() };
        let client = Client::new(config, None, Some(connection), None);
        client.init().await?;
        // Padded to the size of a real marker.
        send(&client, "SET", vec![MARKER_KEY.into(), format!("{EPOCH}{:200}", "").into()]).await?;
        let load = |script: &str| send(&client, "SCRIPT", vec!["LOAD".into(), script.into()]);
        let (acquire, release) = (load(ACQUIRE).await?, load(RELEASE).await?);
        let batch = load(BATCH).await?;
        Ok(Self { client, acquire, release, batch })
    }

    async fn run(self, mut requests: mpsc::UnboundedReceiver<Request>) {
        let mut replies = FuturesOrdered::new();
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                biased;
                Some(()) = replies.next() => {}
                count = requests.recv_many(&mut batch, MAX_BATCH) => {
                    if count == 0 {
                        return;
                    }
                    replies.push_back(self.execute(batch));
                }
            }
        }
    }

    async fn execute(&self, mut batch: Vec<Request>) {
        batch.sort_by_key(|request| request.is_release);
        let reply = send(&self.client, "EVALSHA", self.arguments(&batch)).await;
        let succeeded = matches!(reply, Ok(Value::Integer(1..)));
        for request in batch {
            request.succeeded.send(succeeded).ok();
        }
    }

    /// Returns the arguments of `EVALSHA`. Acquisitions must precede releases.
    fn arguments(&self, batch: &[Request]) -> Vec<Value> {
        let text = Value::from_static_str;
        match batch {
            [one] if one.is_release => {
                vec![self.release.clone(), text("2"), one.lock_key(), one.queue_key(), one.owner()]
            }
            [one] => vec![
                self.acquire.clone(),
                text("3"),
                one.lock_key(),
                text(MARKER_KEY),
                text(TOKEN_KEY),
                one.owner(),
                text(TTL_MS),
                text(EPOCH),
            ],
            _ => {
                let number = |number: usize| Value::from(number.to_string());
                let (acquisitions, releases) =
                    batch.split_at(batch.partition_point(|request| !request.is_release));
                let keys = 2 + batch.len() + releases.len();
                let mut all =
                    vec![self.batch.clone(), number(keys), text(MARKER_KEY), text(TOKEN_KEY)];
                all.extend(batch.iter().map(Request::lock_key));
                all.extend(releases.iter().map(Request::queue_key));
                all.extend([text(EPOCH), text(TTL_MS)]);
                all.extend([acquisitions.len(), releases.len()].map(number));
                all.extend(batch.iter().map(Request::owner));
                all
            }
        }
    }
}

async fn send(
    client: &Client,
    name: &'static str,
    arguments: Vec<Value>,
) -> Result<Value, Failure> {
    Ok(client.custom(CustomCommand::new_static(name, None::<u16>, false), arguments).await?)
}
