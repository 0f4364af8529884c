//! The connection to one member, and the login that all requests to it share.
//!
//! Each login costs the server a bcrypt hash, so a login outlives timeouts and reconnections. It is repeated only if it
//! failed or the member rejects its token.

use std::{
    error::Error as _,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use etcd_client::{Client, ConnectOptions, Error};
use percent_encoding::percent_decode_str;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use url::Url;

use crate::{
    runtime::spawn::Spawner,
    types::{
        config_error::ConfigError,
        node::{NodeFailure, NodeName},
        report::{NodeOutcome, NodeReport},
        urls::redacted,
    },
};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time a new connection gets to complete its handshake before it can be replaced.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct Member {
    pub(super) name: NodeName,
    /// Without its login, which is among the options.
    url: String,
    options: ConnectOptions,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    login: Option<Login>,
    last_reply: Option<Instant>,
    last_reconnect: Option<Instant>,
}

type LoginResult = Result<Arc<Client>, NodeFailure>;

struct Login {
    /// `None` while the login is in progress.
    result: watch::Receiver<Option<LoginResult>>,
    _task: AbortOnDropHandle<()>,
}

impl State {
    fn client(&self) -> Option<Arc<Client>> {
        self.login.as_ref()?.result.borrow().clone()?.ok()
    }
}

impl Member {
    /// Reads `[http[s]://][user:password@]host:port`.
    pub(super) fn new(text: &str, mut options: ConnectOptions) -> Result<Self, ConfigError> {
        let invalid =
            |reason: &str| ConfigError::Url { url: redacted(text), reason: reason.to_owned() };
        let scheme = if text.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{text}"));
        let url = url.map_err(|error| invalid(&error.to_string()))?;
        match url.scheme() {
            "http" => {}
            "https" if cfg!(feature = "rustls") => {}
            "https" => return Err(invalid("TLS needs the feature `rustls`")),
            _ => return Err(invalid("the scheme is not http or https")),
        }
        if url.path() != "/" || url.query().or(url.fragment()).is_some() {
            return Err(invalid("path, query and fragment have no meaning here"));
        }
        let decoded = |text| percent_decode_str(text).decode_utf8_lossy();
        let (user, password) = (url.username(), url.password().unwrap_or_default());
        if !(user.is_empty() && password.is_empty()) {
            options = options.with_user(decoded(user), decoded(password));
        }
        let port = url.port_or_known_default().unwrap_or_default();
        let name = format!("{}:{port}", url.host_str().unwrap_or_default());
        let url = format!("{}://{name}", url.scheme());
        // The built-in refresh runs inside a request, so it would start over whenever that request is cancelled.
        let options: ConnectOptions = options.with_auto_token_refresh(false);
        Ok(Self { name: NodeName::new(&name), url, options, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request. If the auth token is stale, logs in again and retries once.
    pub(super) async fn call<T, F: Future<Output = Result<T, Error>>>(
        &self,
        spawner: &Spawner,
        call: &impl Fn(Arc<Client>) -> F,
    ) -> Result<T, NodeFailure> {
        let client: Arc<Client> = self.client(spawner).await?;
        let mut reply: Result<T, Error> = call(Arc::clone(&client)).await;
        if reply.as_ref().is_err_and(is_stale_token) {
            self.discard(&client);
            reply = call(self.client(spawner).await?).await;
        }
        let value: T = reply.map_err(|error| failure(&error))?;
        self.state().last_reply = Some(Instant::now());
        Ok(value)
    }

    async fn client(&self, spawner: &Spawner) -> LoginResult {
        let mut result: watch::Receiver<Option<LoginResult>> = {
            let mut state: MutexGuard<'_, State> = self.state();
            state.login.take_if(|login| matches!(*login.result.borrow(), Some(Err(_))));
            state.login.get_or_insert_with(|| self.log_in(spawner)).result.clone()
        };
        let finished: Option<LoginResult> =
            result.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        finished.unwrap_or(Err(NodeFailure::ShutDown))
    }

    /// Starts a login. tonic spawns its connection tasks on the runtime that runs it.
    fn log_in(&self, spawner: &Spawner) -> Login {
        let (sender, result) = watch::channel::<Option<LoginResult>>(None);
        let connect = Box::pin(Client::connect([self.url.clone()], Some(self.options.clone())));
        let task = spawner.spawn(async move {
            sender.send_replace(Some(match timeout(LOGIN_TIMEOUT, connect).await {
                Ok(client) => client.map(Arc::new).map_err(|error| failure(&error)),
                Err(_) => Err(NodeFailure::Timeout { after: LOGIN_TIMEOUT }),
            }));
        });
        Login { result, _task: AbortOnDropHandle::new(task) }
    }

    /// Discards the login of `rejected`, unless a concurrent request has already replaced it.
    fn discard(&self, rejected: &Arc<Client>) {
        let mut state: MutexGuard<'_, State> = self.state();
        if state.client().is_some_and(|current| Arc::ptr_eq(&current, rejected)) {
            state.login = None;
        }
    }

    /// Replaces the connection if no request has succeeded after `since`, because it may be half-open. The auth token is
    /// kept, and requests in flight can still complete on the old connection.
    pub(super) fn reconnect_if_unresponsive(&self, spawner: &Spawner, since: Instant) {
        let mut state: MutexGuard<'_, State> = self.state();
        let is_new: bool = state.last_reconnect.is_some_and(|at| at.elapsed() < RECONNECT_INTERVAL);
        if is_new || state.last_reply.is_some_and(|at| at > since) {
            return;
        }
        let Some(client) = state.client() else { return };
        state.last_reconnect = Some(Instant::now());
        let url: String = self.url.clone();
        // A task, because cancellation between the two calls would leave the client without an endpoint.
        spawner.spawn(async move {
            client.remove_endpoint(&url).await.ok();
            client.add_endpoint(&url).await.ok();
        });
    }

    pub(super) fn report(&self, failure: NodeFailure) -> NodeReport {
        NodeReport { node: self.name.clone(), outcome: NodeOutcome::Failed(failure) }
    }
}

/// The codes of gRPC for a lease that is gone, and for one that is there already.
pub(super) const NOT_FOUND: i32 = 5;
pub(super) const EXISTS: i32 = 9;
/// Those for an invalid argument, a missing right and a refused login: another try ends the same way.
const FINAL: [i32; 3] = [3, 7, 16];

/// Takes an error with this code for another answer.
pub(super) fn or_if<T>(response: Result<T, Error>, code: i32, answer: T) -> Result<T, Error> {
    let is_it = matches!(&response, Err(Error::GRpcStatus(s)) if i32::from(s.code()) == code);
    if is_it { Ok(answer) } else { response }
}

fn failure(error: &Error) -> NodeFailure {
    let Error::GRpcStatus(status) = error else {
        return NodeFailure::Rejected { message: error.to_string() };
    };
    if let Some(mut cause) = status.source() {
        while let Some(deeper) = cause.source() {
            cause = deeper;
        }
        return NodeFailure::Disconnected { cause: cause.to_string() };
    }
    let message = status.message().to_owned();
    if FINAL.contains(&status.code().into()) && !is_stale_token(error) {
        return NodeFailure::Unfit { reason: message };
    }
    NodeFailure::Rejected { message }
}

/// Whether the auth token has expired, was lost in a restart, or predates a change to users or roles.
fn is_stale_token(error: &Error) -> bool {
    let Error::GRpcStatus(status) = error else { return false };
    ["invalid auth token", "is old"].iter().any(|text| status.message().contains(text))
}
