//! One connection to a server as a [`Link`].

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
            ExpectedMarker, FleetKeys, Inspection, InspectionScope, Link, LinkEvent, LinkId,
            Marker, Operation,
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
}

impl Link for RedisLink {
    fn id(&self) -> &LinkId {
        &self.id
    }

    fn has_ended_stale(&self) -> bool {
        self.has_ended_stale
    }

    /// Sends one operation and decodes its reply. There is no timeout, because the driver times all
    /// calls.
    ///
    /// `marker_id` identifies the server's admission to voting that the request expects.
    fn call(
        &self,
        operation: &Operation,
        marker_id: &ExpectedMarker,
    ) -> impl Future<Output = Outcome> + Send + 'static {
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

    fn max_batch(&self) -> usize {
        self.max_batch
    }

    fn call_batch(
        &self,
        operations: Vec<Operation>,
        marker_id: &ExpectedMarker,
    ) -> impl Future<Output = Result<Vec<Outcome>, NodeFailure>> + Send + 'static {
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

    /// Inspects the server: reads the health, permissions and marker that decide whether it may
    /// vote. Fails with `Disconnected` if the driver must reconnect to reach the master.
    fn inspect(
        &self,
        keys: &FleetKeys,
        scope: InspectionScope,
        timeout: Duration,
    ) -> impl Future<Output = Result<Inspection, NodeFailure>> + Send + 'static {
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

    fn confirmed(&self) -> Option<BoxFuture<'static, Result<(), NodeFailure>>> {
        let confirmation = self.route.confirm()?;
        let disconnector = self.disconnector.clone();
        Some(Box::pin(async move {
            confirmation.await.inspect_err(|_| {
                disconnector.send("the server could not be confirmed as the master").ok();
            })
        }))
    }

    fn confirmation_age(&self) -> Option<Duration> {
        self.route.confirmation_age()
    }

    fn mark(
        &self,
        keys: &FleetKeys,
        observed: Option<String>,
        marker: Marker,
        timeout: Duration,
    ) -> impl Future<Output = Result<bool, NodeFailure>> + Send + 'static {
        self.commands.with_timeout(timeout).mark(keys.clone(), observed, marker)
    }

    fn holder(
        &self,
        key: &Key,
    ) -> impl Future<Output = Result<Option<(String, Duration)>, NodeFailure>> + Send + 'static
    {
        self.commands.clone().holder(key.clone())
    }

    fn read_keys(
        &self,
        keys: Vec<Key>,
        with_ttl: bool,
    ) -> BoxFuture<'static, Result<Values, NodeFailure>> {
        Box::pin(self.commands.clone().read_keys(KeyRead { keys, with_ttl }))
    }

    fn next(&mut self) -> impl Future<Output = LinkEvent> + Send {
        poll_fn(|context| self.poll_event(context))
    }

    fn close(self) -> impl Future<Output = ()> + Send {
        self.events.close()
    }
}
