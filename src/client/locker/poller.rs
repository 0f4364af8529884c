//! Combines the periodic reads of a client's jobs, or of its watchers, into rounds.
//!
//! Invariants:
//!
//! 1. A round stops accepting subscribers before it reads, so no read precedes its subscriber's call.
//! 2. Only one round accepts subscribers at a time, so rounds are at least one interval apart.
//! 3. A round is a task, which a subscriber that is not being polled cannot stall. It ends when its
//!    last subscriber leaves.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::{sync::oneshot, time::sleep};
use tokio_util::sync::DropGuard;

use super::background::Background;
use crate::{
    backend::interface::Backend,
    runtime::{Clock, Moment, Mutex},
    types::AcquireError,
};

type Read<T> = for<'a> fn(&'a dyn Backend, &'a [String]) -> BoxFuture<'a, Vec<Option<T>>>;

/// A time before the read was sent, and its result unless it failed.
type Reading<T> = (Moment, Option<T>);

/// The subscribers of each name. `None` once the round has begun to read.
type Subscribers<T> = Arc<Mutex<Option<BTreeMap<String, Vec<oneshot::Sender<Reading<T>>>>>>>;

pub(in crate::client) struct Poller<T> {
    backend: Arc<dyn Backend>,
    background: Arc<Background>,
    clock: Clock,
    interval: Duration,
    read: Read<T>,
    latest: Mutex<Weak<Round<T>>>,
}

/// Shared by the subscribers of a round.
struct Round<T> {
    subscribers: Subscribers<T>,
    _stop: DropGuard,
}

impl<T: Clone + Send + 'static> Poller<T> {
    pub(in crate::client) fn new(
        backend: &Arc<dyn Backend>,
        background: &Arc<Background>,
        clock: Clock,
        interval: Duration,
        read: Read<T>,
    ) -> Self {
        let backend = Arc::clone(backend);
        let background = Arc::clone(background);
        Self { backend, background, clock, interval, read, latest: Mutex::default() }
    }

    /// Reads `name` in the next round, which starts within one interval. Fails if the client has stopped.
    pub(in crate::client) async fn next(&self, name: &str) -> Result<Reading<T>, AcquireError> {
        let (sender, receiver) = oneshot::channel();
        let _round = self.join(name, sender);
        receiver.await.map_err(|_| self.background.stop_reason())
    }

    /// Subscribes to the round that has yet to read, or else starts a new one.
    fn join(&self, name: &str, sender: oneshot::Sender<Reading<T>>) -> Arc<Round<T>> {
        let mut latest = self.latest.lock();
        if let Some(round) = latest.upgrade()
            && let Some(subscribers) = &mut *round.subscribers.lock()
        {
            subscribers.entry(name.to_owned()).or_default().push(sender);
            return Arc::clone(&round);
        }

        let first = BTreeMap::from([(name.to_owned(), vec![sender])]);
        let subscribers = Arc::new(Mutex::new(Some(first)));
        let stop = self.start(Intake(Arc::clone(&subscribers)));
        let round = Arc::new(Round { subscribers, _stop: stop });
        *latest = Arc::downgrade(&round);
        round
    }

    /// Spawns the task of a round. Dropping the guard stops it.
    fn start(&self, intake: Intake<T>) -> DropGuard {
        let Self { clock, interval, read, .. } = *self;
        let backend = Arc::clone(&self.backend);
        let stop = self.background.closing.child_token();

        let round = async move {
            sleep(interval).await;
            let (names, senders): (Vec<_>, Vec<_>) = intake.close().into_iter().unzip();
            let started = clock.now();
            for (senders, result) in senders.into_iter().zip(read(&*backend, &names).await) {
                for sender in senders {
                    sender.send((started, result.clone())).ok();
                }
            }
        };

        let guard = stop.clone().drop_guard();
        drop(self.background.spawn_untracked(async move { stop.run_until_cancelled(round).await }));
        guard
    }
}

/// The task's reference to the subscribers. If the task is dropped, this fails them.
struct Intake<T>(Subscribers<T>);

impl<T> Intake<T> {
    fn close(&self) -> BTreeMap<String, Vec<oneshot::Sender<Reading<T>>>> {
        self.0.lock().take().unwrap_or_default()
    }
}

impl<T> Drop for Intake<T> {
    fn drop(&mut self) {
        self.close();
    }
}
