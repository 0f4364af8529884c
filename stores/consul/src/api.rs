//! The calls to Consul's HTTP API, and the classification of their failures.

use std::{error::Error, iter::successors, time::Duration};

use quorumlock::store::{Result, StoreError};
use reqwest::{
    Client, Method, RequestBuilder, Response, StatusCode, Url,
    header::{AUTHORIZATION, HeaderValue, RETRY_AFTER},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::timeout;

/// The most operations that every Consul version accepts in one transaction.
pub(crate) const MAX_OPERATIONS: usize = 64;
/// How long the cleanup of a session may delay the result of a write.
const DESTROY_WAIT: Duration = Duration::from_millis(250);
/// The timeout of the requests that outlive their caller.
const TASK_TIMEOUT: Duration = Duration::from_secs(5);

/// A key as Consul returns it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Pair {
    pub(crate) key: String,
    pub(crate) value: Option<String>,
    pub(crate) flags: u64,
    pub(crate) session: Option<String>,
    pub(crate) modify_index: u64,
}

#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) client: Client,
    pub(crate) address: Url,
    pub(crate) authorization: Option<HeaderValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Transaction {
    results: Option<Vec<Applied>>,
    errors: Option<Vec<Failed>>,
}

#[derive(Deserialize)]
struct Applied {
    #[serde(rename = "KV")]
    pair: Pair,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Failed {
    op_index: usize,
    what: String,
}

impl Api {
    /// Reads one key linearizably.
    pub(crate) async fn read(&self, path: &str) -> Result<Option<Pair>> {
        let request = self.request(Method::GET, "kv", path).query(&[("consistent", "")]);
        Ok(pairs(request, path).await?.0.pop())
    }

    /// Reads the keys that start with `path` linearizably.
    pub(crate) async fn read_tree(&self, path: &str) -> Result<Vec<Pair>> {
        let query = [("consistent", ""), ("recurse", "")];
        Ok(pairs(self.request(Method::GET, "kv", path).query(&query), path).await?.0)
    }

    /// Blocks until a key changes after `index`. Returns its version, and the next query's index.
    pub(crate) async fn watch(&self, path: &str, index: u64) -> Result<(Option<u64>, u64)> {
        // Consul keeps a query that is no longer needed, and its connection, for the whole wait.
        let query = [("index", index.to_string()), ("wait", "2s".to_owned())];
        let request = self.request(Method::GET, "kv", path).query(&query);
        let (found, index) = pairs(request.timeout(TASK_TIMEOUT), path).await?;
        Ok((found.first().map(|pair| pair.modify_index), index))
    }

    /// Applies key operations atomically. Returns `None` if a condition on a version failed.
    ///
    /// Only [`StoreError::Unavailable`] leaves the outcome unknown.
    pub(crate) async fn transact(&self, operations: &[Value]) -> Result<Option<Vec<Pair>>> {
        let body: Vec<Value> = operations.iter().map(|kv| json!({ "KV": kv })).collect();
        let (request, action) = (self.request(Method::PUT, "txn", "").json(&body), "write a key");
        let is_answer = |reply: &Response| reply.status() == StatusCode::CONFLICT;
        let reply: Transaction = parse(send(request, action, is_answer).await?, action).await?;
        let Some(Failed { op_index, what }) = reply.errors.into_iter().flatten().next() else {
            return Ok(Some(reply.results.into_iter().flatten().map(|kv| kv.pair).collect()));
        };
        let field = |name| operations.get(op_index).and_then(|kv| kv.get(name)?.as_str());
        let message = format!("cannot write the key {:?}: {what}", field("Key").unwrap_or(""));
        // Consul reports every failed operation with status 409, and checks ACLs first.
        match field("Verb") {
            _ if what.starts_with("Permission denied") => Err(StoreError::rejected(message)),
            Some("check-index" | "check-not-exists" | "cas" | "delete-cas") => Ok(None),
            _ if what.ends_with("due to lock delay") => Err(StoreError::unwritable(message)),
            _ => Err(StoreError::unavailable(message)),
        }
    }

    /// Creates a session on the agent's node, and returns its ID.
    pub(crate) async fn create_session(&self, ttl: Duration, delay: Duration) -> Result<String> {
        #[derive(Deserialize)]
        struct Created {
            #[serde(rename = "ID")]
            id: String,
        }
        let body = json!({
            "Name": "quorumlock",
            "TTL": format!("{}ms", ttl.as_millis()),
            "LockDelay": format!("{}ms", delay.as_millis()),
            "Behavior": "release",
            // By default, the session would end as soon as gossip suspects the agent.
            "Checks": [],
            "NodeChecks": [],
        });
        let request = self.request(Method::PUT, "session", "create").json(&body);
        let action = "create a session";
        Ok(parse::<Created>(send(request, action, |_| false).await?, action).await?.id)
    }

    /// Restarts the TTL of a session. Returns `false` if it has ended or may not be renewed.
    pub(crate) async fn renew_session(&self, id: &str) -> Result<bool> {
        let (request, action) = (self.request(Method::PUT, "session/renew", id), "renew a session");
        // A sweep can attach a session on another node, which this token may not renew.
        let is_unusable = |reply: &Response| {
            matches!(reply.status(), StatusCode::NOT_FOUND | StatusCode::FORBIDDEN)
        };
        let reply = send(request, action, is_unusable).await?;
        Ok(!is_unusable(&reply) && !parse::<Vec<Value>>(reply, action).await?.is_empty())
    }

    /// Destroys a session that holds no key. After a failure, the session expires by itself.
    pub(crate) async fn destroy_session(&self, id: &str) {
        let request = self.request(Method::PUT, "session/destroy", id);
        // Reading the body returns the connection to the pool.
        let destroy = async { request.timeout(TASK_TIMEOUT).send().await?.bytes().await };
        timeout(DESTROY_WAIT, tokio::spawn(destroy)).await.ok();
    }

    /// Fails at once without a leader, whereas other calls wait 7 s for an election.
    pub(crate) async fn check_leader(&self) -> Result<()> {
        let (request, action) = (self.request(Method::GET, "status", "leader"), "find the leader");
        if parse::<String>(send(request, action, |_| false).await?, action).await?.is_empty() {
            return Err(StoreError::unavailable("the Consul cluster has no leader"));
        }
        Ok(())
    }

    fn request(&self, method: Method, endpoint: &str, path: &str) -> RequestBuilder {
        let mut url = self.address.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().push("v1").extend(endpoint.split('/'));
            if !path.is_empty() {
                segments.extend(path.split('/'));
            }
        }
        let request = self.client.request(method, url);
        // Unlike `X-Consul-Token`, this header does not follow a redirect to another host.
        match &self.authorization {
            Some(value) => request.header(AUTHORIZATION, value),
            None => request,
        }
    }
}

/// Returns the keys in the reply to a read, and its index.
async fn pairs(request: RequestBuilder, path: &str) -> Result<(Vec<Pair>, u64)> {
    let index =
        |reply: &Response| reply.headers().get("x-consul-index")?.to_str().ok()?.parse().ok();
    // A 404 without an index comes from a proxy, and does not mean that the key is absent.
    let is_absent =
        |reply: &Response| reply.status() == StatusCode::NOT_FOUND && index(reply).is_some();
    let action = format!("read the key {path:?}");
    let reply = send(request, &action, is_absent).await?;
    let index = index(&reply).unwrap_or(1);
    Ok((if is_absent(&reply) { Vec::new() } else { parse(reply, &action).await? }, index))
}

/// Returns a reply that is successful, or for which `is_answer` holds.
async fn send(
    request: RequestBuilder,
    action: &str,
    is_answer: impl Fn(&Response) -> bool,
) -> Result<Response> {
    let reply = request.send().await.map_err(|error| transport(error, action))?;
    let status = reply.status();
    if status.is_success() || is_answer(&reply) {
        return Ok(reply);
    }
    let retry_after = retry_after(&reply).unwrap_or_default();
    let text: String = reply.text().await.unwrap_or_default().trim().chars().take(300).collect();
    let message = format!("cannot {action}: {text} (HTTP {status})");
    if status == StatusCode::TOO_MANY_REQUESTS {
        return Err(StoreError::throttled(message, retry_after));
    }
    if text.contains("Missing node registration") {
        return Err(StoreError::unwritable(message));
    }
    let is_final =
        matches!(status.as_u16(), 300..=405 | 413) || text.contains("Invalid Session TTL");
    Err(if is_final { StoreError::rejected(message) } else { StoreError::unavailable(message) })
}

fn retry_after(reply: &Response) -> Option<Duration> {
    reply.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
}

/// Returns the server's `session_ttl_min` from an error such as `must be between [1m30s=24h0m0s]`.
pub(crate) fn min_session_ttl(error: &StoreError) -> Option<Duration> {
    let message = error.to_string();
    let (mut rest, _) = message.split_once("must be between [")?.1.split_once('=')?;
    let mut seconds = 0.0;
    for (unit, factor) in [('h', 3_600.0), ('m', 60.0), ('s', 1.0)] {
        if let Some((number, tail)) = rest.split_once(unit) {
            seconds += number.parse::<f64>().ok()? * factor;
            rest = tail;
        }
    }
    Duration::try_from_secs_f64(seconds.ceil()).ok()
}

async fn parse<T: DeserializeOwned>(reply: Response, action: &str) -> Result<T> {
    reply.json().await.map_err(|error| transport(error, action))
}

fn transport(error: reqwest::Error, action: &str) -> StoreError {
    StoreError::unavailable(format!("cannot {action}: {}", causes(&error.without_url())))
}

/// Includes the sources of an error, because reqwest's own message does not name the cause.
pub(crate) fn causes(error: &(dyn Error + 'static)) -> String {
    let chain = successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
