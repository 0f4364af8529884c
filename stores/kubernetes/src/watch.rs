//! Waits for changes of Leases.
//!
//! All waiters for a Lease share one watch, which outlives a single wait. Closing a watch closes its
//! connection, so a watch for each wait would cost a TLS handshake for each renewal by the holder.

use std::{
    collections::HashMap,
    pin::pin,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use futures_util::StreamExt;
use http::Request;
use k8s_openapi::{List, api::coordination::v1::Lease};
use kube::core::WatchEvent;
use tokio::{
    sync::watch::{Receiver, Sender},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    api::{Api, Verb},
    lease,
    once::without_retries,
};

/// After this long, a watch ends or, if it has waiters, replaces its possibly broken connection.
const LIFETIME: Duration = Duration::from_secs(30);
/// Limits the request rate of a waiter whose watches fail.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The watches of one store. Dropping it aborts them.
#[derive(Default)]
pub(crate) struct Watches(Mutex<Running>);

/// A clone starts empty, so that closing one store does not interrupt the waiters of its clones.
impl Clone for Watches {
    fn clone(&self) -> Self {
        Self::default()
    }
}

#[derive(Default)]
struct Running {
    by_name: HashMap<String, Weak<Sender<Latest>>>,
    tasks: JoinSet<()>,
}

#[derive(Default)]
struct Latest {
    exists: bool,
    /// The version of the Lease, or a version at which it was absent.
    version: u64,
}

impl Watches {
    pub(crate) async fn changed(&self, api: &Api, name: String, seen: Option<u64>) {
        let is_changed = |latest: &Latest| seen.map_or(latest.exists, |seen| latest.version > seen);
        if self.subscribe(api, name).wait_for(is_changed).await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(crate) fn close(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Running::default();
    }

    fn subscribe(&self, api: &Api, name: String) -> Receiver<Latest> {
        let mut watches = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(sender) = watches.by_name.get(&name).and_then(Weak::upgrade) {
            return sender.subscribe();
        }
        let (api, sender) = (api.clone(), Arc::new(Sender::default()));
        let receiver = sender.subscribe();
        while watches.tasks.try_join_next().is_some() {}
        watches.by_name.retain(|_, sender| sender.strong_count() > 0);
        watches.by_name.insert(name.clone(), Arc::downgrade(&sender));
        watches.tasks.spawn(async move {
            while timeout(LIFETIME, follow(&api, &name, &sender)).await.is_err()
                && !sender.is_closed()
            {}
        });
        receiver
    }
}

/// Publishes the state of a Lease until the watch fails.
async fn follow(api: &Api, name: &str, sender: &Sender<Latest>) -> Option<()> {
    // The Lease's own version can be older than the server's history, so a list provides the start.
    let selector = format!("fieldSelector=metadata.name%3D{name}");
    let list = api.call::<List<Lease>>(Verb::List, None, &selector).await.ok()??.body;
    let start: u64 = list.metadata.resource_version?.parse().ok()?;
    let version = list.items.first().map(lease::version).transpose().ok()?;
    sender.send_replace(Latest { exists: version.is_some(), version: version.unwrap_or(start) });

    let path = api.path(None, &format!("watch=1&resourceVersion={start}&{selector}")).ok()?;
    let request = Request::get(path).body(Vec::new()).ok()?;
    let mut events =
        pin!(without_retries(&api.client).request_events::<Lease>(request).await.ok()?);
    loop {
        let (exists, lease) = match events.next().await?.ok()? {
            WatchEvent::Added(lease) | WatchEvent::Modified(lease) => (true, lease),
            WatchEvent::Deleted(lease) => (false, lease),
            WatchEvent::Bookmark(_) => continue,
            WatchEvent::Error(_) => return None,
        };
        sender.send_replace(Latest { exists, version: lease::version(&lease).ok()? });
    }
}
