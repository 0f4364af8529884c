//! The connection to one member, and the login that all requests to it share.
//!
//! Each login costs the server a bcrypt hash, so a login outlives timeouts and reconnections. It is repeated only if it
//! failed or the member rejects its token.

use std::{error::Error as _, sync::Arc, time::Duration};

use etcd_client::{Client, ConnectOptions, Error};
use tokio::{runtime::Handle, sync::Notify, time::Instant};
use tokio_util::task::AbortOnDropHandle;

use super::{
    channel::ChannelBuilder,
    cluster::{ClusterIds, Reply},
    endpoint::Endpoint,
    timing::{HEDGE_DELAY, RETRY_TIMEOUT},
};
use crate::{
    backend::{certificate_advice::advise_ca, limits::capacity::InFlight},
    runtime::{Mutex, MutexGuard, Spawner, lookup_timer::LookupTimer, watch},
    types::{NodeFailure, NodeName, NodeOutcome, NodeReport, Remedy},
};

/// The time a new connection gets to complete its handshake before it can be replaced.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(3);

/// Requests must run on the client's runtime, because they spawn the connection's tasks on the current one.
pub(super) struct Member {
    pub(super) name: NodeName,
    url: String,
    options: ConnectOptions,
    channel: ChannelBuilder,
    pub(super) connect_timeout: Duration,
    pub(super) lookups: LookupTimer,
    pub(super) in_flight: Arc<InFlight>,
    /// Notified when a request fails, so that the monitor probes the member early.
    pub(super) suspected: Notify,
    /// Shared by all members of the client.
    pub(super) cluster_ids: Arc<ClusterIds>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_closed: bool,
    login: Option<Login>,
    last_reply: Option<Instant>,
    /// How long the latest successful request took.
    latency: Duration,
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
    pub(super) fn new(
        Endpoint { name, url, options, channel, lookups }: Endpoint,
        connect_timeout: Duration,
        cluster_ids: Arc<ClusterIds>,
    ) -> Self {
        Self {
            name,
            url,
            options,
            channel,
            connect_timeout,
            lookups,
            in_flight: Arc::default(),
            suspected: Notify::new(),
            cluster_ids,
            state: Mutex::default(),
        }
    }

    /// Closes the connection permanently.
    pub(super) fn close(&self) {
        *self.state() = State { is_closed: true, ..State::default() };
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state().is_closed
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Sends a request and records the cluster of its reply. If the auth token is stale, logs in again and retries once.
    pub(super) async fn call<T: Reply, F: Future<Output = Result<T, Error>>>(
        &self,
        call: &impl Fn(Arc<Client>) -> F,
    ) -> Result<T, NodeFailure> {
        let client = self.client().await.map_err(|failure| self.with_advice(failure))?;
        let sent = Instant::now();
        let mut reply = call(Arc::clone(&client)).await;
        if reply.as_ref().is_err_and(is_stale_token) {
            tracing::debug!(node = %self.name, "auth token is stale; logging in again");
            self.discard(&client);
            reply = call(self.client().await?).await;
        }
        let value = reply.map_err(|error| self.with_advice(failure(&error)))?;

        self.cluster_ids.record(&self.name, &value);
        let mut state = self.state();
        state.last_reply = Some(Instant::now());
        state.latency = sent.elapsed();
        Ok(value)
    }

    /// Once the member has replied, its TLS settings cannot be the cause of a closed connection.
    fn with_advice(&self, mut failure: NodeFailure) -> NodeFailure {
        if let NodeFailure::Disconnected { cause } = &mut failure
            && self.state().last_reply.is_none()
        {
            cause.push_str(&tls_advice(cause, self.url.starts_with("https:")));
        }
        failure
    }

    /// How long a reply may take before the member counts as unresponsive. A slow member gets more time.
    pub(super) fn reply_delay(&self) -> Duration {
        self.state().latency.saturating_mul(2).clamp(HEDGE_DELAY, RETRY_TIMEOUT)
    }

    /// Waits for the shared login. Starts one if there is none, or if the latest has failed.
    async fn client(&self) -> LoginResult {
        let mut result = {
            let mut state = self.state();
            if state.is_closed {
                return Err(NodeFailure::ShutDown);
            }
            state.login.take_if(|login| matches!(*login.result.borrow(), Some(Err(_))));
            state.login.get_or_insert_with(|| self.log_in()).result.clone()
        };
        result.wait_for(Option::is_some).await.ok();
        result.borrow().clone().unwrap_or(Err(NodeFailure::ShutDown))
    }

    /// Starts a login. tonic spawns its connection tasks on the runtime that runs it.
    fn log_in(&self) -> Login {
        let (sender, result) = watch::channel::<Option<LoginResult>>(None);
        let urls = [self.url.clone()];
        let options = Some(self.options.clone());
        let connect =
            Box::pin(Client::connect_with_balanced_channel(urls, options, self.channel.clone()));
        let limit = self.connect_timeout;
        let lookups = self.lookups.clone();

        let task = Spawner::new(Handle::current()).spawn(async move {
            sender.send_replace(Some(match lookups.timeout(limit, connect).await {
                Some(client) => client.map(Arc::new).map_err(|error| failure(&error)),
                None => Err(NodeFailure::Timeout { after: limit }),
            }));
        });
        Login { result, _task: AbortOnDropHandle::new(task) }
    }

    /// Discards the login of `rejected`, unless a concurrent request has already replaced it.
    fn discard(&self, rejected: &Arc<Client>) {
        let mut state = self.state();
        if state.client().is_some_and(|current| Arc::ptr_eq(&current, rejected)) {
            state.login = None;
        }
    }

    /// Replaces the connection if no request has succeeded after `since`, because it may be half-open. The auth token is
    /// kept, and requests in flight can still complete on the old connection.
    pub(super) fn reconnect_if_unresponsive(&self, since: Instant) {
        let mut state = self.state();
        let interval = RECONNECT_INTERVAL.saturating_add(self.lookups.extra_time());
        let is_new = state.last_reconnect.is_some_and(|at| at.elapsed() < interval);
        if is_new || state.last_reply.is_some_and(|at| at > since) {
            return;
        }
        let Some(client) = state.client() else { return };

        tracing::debug!(node = %self.name, "member is unresponsive; replacing its connection");
        state.last_reconnect = Some(Instant::now());
        let url = self.url.clone();
        // A task, because cancellation between the two calls would leave the client without an endpoint.
        Spawner::new(Handle::current()).spawn(async move {
            client.remove_endpoint(&url).await.ok();
            client.add_endpoint(&url).await.ok();
        });
    }

    pub(super) fn report(&self, failure: NodeFailure) -> NodeReport {
        NodeReport { node: self.name.clone(), outcome: NodeOutcome::Failed(failure) }
    }
}

/// The messages for a missing lease and for one that already exists. Their status codes are ambiguous: a learner refuses
/// requests with the code of the latter.
pub(super) const NOT_FOUND: &str = "requested lease not found";
pub(super) const EXISTS: &str = "lease already exists";
/// The message for a missing permission, as opposed to invalid credentials.
pub(super) const DENIED: &str = "permission denied";
const DENIED_ADVICE: &str =
    "the user's role needs readwrite on the whole key prefix (by default, \"quorumlock/\")";
/// Invalid argument, permission denied and unauthenticated. A retry would fail the same way.
const FINAL: [i32; 3] = [3, 7, 16];

/// Replaces an error that has this message with `None`.
pub(super) fn none_if<T>(response: Result<T, Error>, message: &str) -> Result<Option<T>, Error> {
    match response {
        Err(Error::GRpcStatus(status)) if status.message().contains(message) => Ok(None),
        response => response.map(Some),
    }
}

fn failure(error: &Error) -> NodeFailure {
    let Error::GRpcStatus(status) = error else {
        return NodeFailure::Rejected { message: error.to_string() };
    };

    // A status with a source comes from the transport instead of the server.
    if let Some(mut cause) = status.source() {
        while let Some(deeper) = cause.source() {
            cause = deeper;
        }
        let cause = advise_ca(cause.to_string(), Remedy::CaOption.text());
        return NodeFailure::Disconnected { cause };
    }

    let message = status.message().to_owned();
    if FINAL.contains(&status.code().into()) && !is_stale_token(error) {
        if message.contains(DENIED) {
            return NodeFailure::Unfit { reason: format!("{message}; {DENIED_ADVICE}") };
        }
        return NodeFailure::Unfit { reason: message };
    }
    NodeFailure::Rejected { message }
}

/// Returns the likely remedy for a member that closes its first connection with this `cause`.
fn tls_advice(cause: &str, uses_tls: bool) -> String {
    // The member's alert races with the end of the connection.
    const REJECTIONS: [&str; 7] = [
        "BadCertificate",
        "UnknownCA",
        "CertificateRequired",
        "connection closed",
        "broken pipe",
        "Connection reset",
        "connection reset",
    ];

    if !uses_tls && cause.contains("broken pipe") {
        "; if the member expects TLS, use etcds://".to_owned()
    } else if uses_tls && cause.contains("handshake eof") {
        "; perhaps the member does not speak TLS on this port".to_owned()
    } else if uses_tls && REJECTIONS.iter().any(|text| cause.contains(text)) {
        format!(
            "; if the member requires a client certificate, set {} to one that it trusts",
            Remedy::ClientCertificateOption
        )
    } else {
        String::new()
    }
}

/// Whether the auth token has expired, was lost in a restart, or predates a change to users or roles.
fn is_stale_token(error: &Error) -> bool {
    let Error::GRpcStatus(status) = error else { return false };
    ["invalid auth token", "is old"].iter().any(|text| status.message().contains(text))
}

#[cfg(test)]
mod tests {
    use super::tls_advice;

    #[test]
    fn advice_depends_on_the_scheme() {
        let broken = "stream closed because of a broken pipe";
        assert!(tls_advice(broken, false).contains("etcds://"));
        for cause in
            [broken, "connection closed", "fatal alert: BadCertificate", "fatal alert: UnknownCA"]
        {
            assert!(tls_advice(cause, true).contains("client_certificate_files"), "{cause}");
        }
        assert!(tls_advice("tls handshake eof", true).contains("does not speak TLS"));
        assert_eq!(tls_advice("Connection refused (os error 111)", true), "");
    }
}
