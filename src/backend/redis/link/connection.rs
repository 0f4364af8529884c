//! The lock protocol's requests on one connection.
//!
//! They run in the order in which they are first polled, and may still run after their future is dropped.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, ready},
};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::{
    commands::Commands,
    dialer::{Dialed, Disconnector, Route},
    request::Encoder,
    subscription::Subscription,
};
use crate::{
    backend::redis::{
        protocol::{
            ExpectedMarker, FleetKeys, Inspection, InspectionScope, LinkEvent, LinkId, Marker,
            Operation,
            read_keys::{KeyRead, Values},
            script::{digest, lock_script},
        },
        safety::decode::{decode, decode_lock_call, handed_over},
        wire::{Event, Events},
    },
    types::{Key, NodeFailure, Outcome},
};

/// A connection to a Redis or Valkey server.
#[derive(Debug)]
pub struct RedisLink {
    id: LinkId,
    has_ended_stale: bool,
    /// Without a timeout, because the driver uses one timer for all calls.
    pub(super) commands: Commands,
    pub(super) events: Box<dyn Events>,
    pub(super) route: Arc<dyn Route>,
    max_batch: usize,
    /// The digest of the lock script.
    digest: String,
    /// The next call ID. It starts at a random value, to detect a proxy that mixes up the replies
    /// of different connections.
    next_call_id: AtomicU64,
    /// The random suffix of this connection's channel name.
    channel: String,
    subscription: Arc<Subscription>,
    disconnector: Disconnector,
    disconnections: UnboundedReceiver<&'static str>,
}

impl RedisLink {
    pub(super) fn new(
        dialed: Dialed,
        commands: Commands,
        id: LinkId,
        has_ended_stale: bool,
    ) -> Self {
        let call_bits = commands.random.bits();
        let channel_bits = commands.random.bits();
        let (disconnector, disconnections) = unbounded_channel();
        Self {
            // The script embeds the `run_id`, so this digest fails with `NOSCRIPT` after a restart.
            digest: digest(&lock_script(&id.run_id)),
            id,
            has_ended_stale,
            subscription: Arc::new(Subscription::new(&commands)),
            commands,
            events: dialed.wire.events,
            route: dialed.route,
            max_batch: dialed.max_batch,
            next_call_id: AtomicU64::new(u64::try_from(call_bits >> 64).unwrap_or(0)),
            channel: format!("{:016x}", channel_bits >> 64),
            disconnector,
            disconnections,
        }
    }

    #[cfg(test)]
    pub(crate) fn redirected(
        mut self,
        to: Arc<dyn crate::backend::redis::wire::Connection>,
    ) -> Self {
        self.commands.connection = to;
        self
    }

    fn encoder(&self) -> Encoder<'_> {
        let channel = self.subscription.is_active().then_some(self.channel.as_str());
        let is_mirrored = self.commands.mirroring.key().is_some();
        Encoder { digest: &self.digest, channel, is_mirrored }
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<LinkEvent> {
        while let Poll::Ready(event) = self.events.poll_next(context) {
            let message = match event {
                Event::Message(message) => message,
                Event::Closed(cause) => return Poll::Ready(LinkEvent::Closed(cause)),
            };
            // Other messages are ignored.
            if let Some(lock) = message.as_text().and_then(|text| handed_over(&text)) {
                return Poll::Ready(LinkEvent::HandedOver(lock));
            }
        }
        let cause = self.disconnections.poll_recv(context);
        cause.map(|cause| LinkEvent::Closed(cause.unwrap_or_default().to_owned()))
    }

    /// Returns the connection's ID.
    #[must_use]
    pub fn id(&self) -> &LinkId {
        &self.id
    }

    /// Returns whether commands sent on the stale connections can no longer execute.
    #[must_use]
    pub fn has_ended_stale(&self) -> bool {
        self.has_ended_stale
    }

    /// Sends one operation and decodes its reply. `marker_id` is the admission that the request expects.
    ///
    /// The caller must apply a timeout, and poll [`next_event`](Self::next_event) to detect a closed connection.
    ///
    /// # Errors
    ///
    /// Returns [`Disconnected`](NodeFailure::Disconnected) if the connection fails, in which case
    /// the operation may still execute. Returns [`NoScript`](NodeFailure::NoScript),
    /// [`NotAdmitted`](NodeFailure::NotAdmitted) or [`Rejected`](NodeFailure::Rejected) if the
    /// server refuses the operation.
    pub fn call(
        &self,
        operation: &Operation,
        marker_id: &ExpectedMarker,
    ) -> impl Future<Output = Outcome> + Send + use<> {
        let call_id = self.next_call_id.fetch_add(1, Ordering::Relaxed);
        let Some(command) = self.encoder().request(call_id, operation, marker_id) else {
            let why = "the operation has no script".to_owned();
            return ready(Err(NodeFailure::NotAdmitted { why })).left_future();
        };

        // Decoding depends on the operation, and the future must not borrow it.
        let sent_operation = operation.clone();
        let reply = self.commands.connection.send(command);
        reply
            .map(move |reply| decode(reply?.as_text().as_deref(), call_id, &sent_operation))
            .right_future()
    }

    /// Returns the maximum batch size.
    #[must_use]
    pub fn max_batch(&self) -> usize {
        self.max_batch
    }

    /// Executes a batch of operations atomically, and returns their outcomes in the same order.
    ///
    /// The operations must be [alike](Operation::is_like), on distinct locks, and at most
    /// [`max_batch`](Self::max_batch).
    ///
    /// # Errors
    ///
    /// As for [`call`](Self::call). The error applies to the whole batch.
    pub fn call_batch(
        &self,
        operations: Vec<Operation>,
        marker_id: &ExpectedMarker,
    ) -> impl Future<Output = Result<Vec<Outcome>, NodeFailure>> + Send + use<> {
        let call_id = self.next_call_id.fetch_add(1, Ordering::Relaxed);
        let Some(command) = self.encoder().lock_call(call_id, &operations, marker_id) else {
            let why = "the operations cannot be batched".to_owned();
            return ready(Err(NodeFailure::NotAdmitted { why })).left_future();
        };

        let reply = self.commands.connection.send(command);
        reply
            .map(move |reply| decode_lock_call(reply?.as_text().as_deref(), call_id, &operations))
            .right_future()
    }

    /// Reads the health, permissions and marker that decide whether the server may vote. `timeout`
    /// applies to each command.
    ///
    /// # Errors
    ///
    /// As for [`call`](Self::call), and [`Timeout`](NodeFailure::Timeout). Also returns
    /// [`Disconnected`](NodeFailure::Disconnected) if the driver must reconnect to reach the master.
    pub fn inspect(
        &self,
        keys: &FleetKeys,
        scope: InspectionScope,
        timeout: Duration,
    ) -> impl Future<Output = Result<Inspection, NodeFailure>> + Send + use<> {
        let channel = format!("{}{}", keys.channels.as_str(), self.channel);
        let subscription = Arc::clone(&self.subscription);
        let commands = self.commands.with_timeout(timeout);
        let route = Arc::clone(&self.route);
        let disconnector = self.disconnector.clone();
        let run_id = self.id.run_id.clone();
        let keys = keys.clone();

        // If Sentinel or Cluster discovery found this server, its peers must confirm after the
        // inspection that it is still the master. They are not queried until this future is awaited.
        let master_confirmation = self.confirmed();
        Box::pin(async move {
            let inspect = async {
                let info = commands.health(route.epoch(), &keys).await?;
                route.follow(&info, &disconnector);
                commands.inspect(info, &run_id, &keys, scope, &subscription, &channel).await
            };
            let inspection = inspect.await;
            if route.has_outdated_login(&inspection).await {
                let cause = "its user is denied, and has been replaced".to_owned();
                return Err(NodeFailure::Disconnected { cause });
            }

            let info = inspection?;
            if let Some(confirmation) = master_confirmation {
                confirmation.await?;
            }
            Ok(info)
        })
    }

    /// Returns a future that confirms that this server is still the master, or `None` if it is
    /// standalone. Earlier grants count only after confirmation. A failure closes the connection.
    pub(crate) fn confirmed(&self) -> Option<BoxFuture<'static, Result<(), NodeFailure>>> {
        let confirmation = self.route.confirm()?;
        let disconnector = self.disconnector.clone();
        Some(Box::pin(async move {
            confirmation.await.inspect_err(|_| {
                disconnector.send("the server could not be confirmed as the master").ok();
            })
        }))
    }

    /// Returns the time since the start of the latest successful confirmation of this server in its
    /// failover epoch, or `None` if a later one has failed.
    pub(crate) fn confirmation_age(&self) -> Option<Duration> {
        self.route.confirmation_age()
    }

    /// Replaces the `observed` marker, and raises the `max` key to at least the new floor, rounded
    /// up to a full counter step. Returns `false` without writing if the marker has changed.
    ///
    /// # Errors
    ///
    /// As for [`call`](Self::call), and [`Timeout`](NodeFailure::Timeout), after which the marker
    /// may still be written.
    pub fn mark(
        &self,
        keys: &FleetKeys,
        observed: Option<String>,
        marker: Marker,
        timeout: Duration,
    ) -> impl Future<Output = Result<bool, NodeFailure>> + Send + use<> {
        self.commands.with_timeout(timeout).mark(keys.clone(), observed, marker)
    }

    /// Returns a lock key's value and remaining TTL, or `None` if the key does not exist.
    /// The TTL is [`Duration::MAX`] if the key never expires.
    ///
    /// # Errors
    ///
    /// As for [`call`](Self::call).
    pub fn holder(
        &self,
        key: &Key,
    ) -> impl Future<Output = Result<Option<(String, Duration)>, NodeFailure>> + Send + use<> {
        self.commands.clone().holder(key.clone())
    }

    /// Like [`holder`](Self::holder), for several hundred keys in one request. A key that is not
    /// a string counts as missing. Unless `with_ttl` is set, the TTLs are meaningless.
    pub fn read_keys(
        &self,
        keys: Vec<Key>,
        with_ttl: bool,
    ) -> BoxFuture<'static, Result<Values, NodeFailure>> {
        Box::pin(self.commands.clone().read_keys(KeyRead { keys, with_ttl }))
    }

    /// Waits for the next unsolicited event. Cancel safe.
    pub fn next_event(&mut self) -> impl Future<Output = LinkEvent> + Send {
        poll_fn(|context| self.poll_event(context))
    }

    /// Closes the connection, and waits until its local resources are freed.
    pub fn close(self) -> impl Future<Output = ()> + Send {
        self.events.close()
    }
}
