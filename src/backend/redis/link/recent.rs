//! Shares one connection among the administrative writes of one task, such as a thousand revocations.
//!
//! A connection only works while the runtime that opened it runs. Other tasks may be on another
//! runtime, and so may the calls of `block_on`, so they do not share it.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use tokio::{
    runtime::Handle,
    task,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::{commands::Commands, connection::RedisLink};
use crate::{
    runtime::{Moment, Mutex, Spawner},
    types::NodeFailure,
};

/// Short, because only a new connection finds the current master.
const REUSE_FOR: Duration = Duration::from_secs(1);
/// Exceeds the usual timeouts of opening a connection.
const WAIT_FOR_OPENER: Duration = Duration::from_secs(7);

type Opened = Result<(Commands, RedisLink), NodeFailure>;

/// The first user opens the connection, and the others get its result.
#[derive(Default)]
pub(super) struct Shared {
    opened: OnceLock<Opened>,
    opening: tokio::sync::Mutex<()>,
}

impl Shared {
    pub(super) async fn get_or_open(&self, open: impl Future<Output = Opened>) -> &Opened {
        if let Some(opened) = self.opened.get() {
            return opened;
        }
        // The wait is limited, because the first user may no longer be polled.
        let _turn = timeout(WAIT_FOR_OPENER, self.opening.lock()).await;
        if let Some(opened) = self.opened.get() {
            return opened;
        }
        let opened = open.await;
        self.opened.get_or_init(|| opened)
    }
}

#[derive(Default)]
pub(super) struct RecentConnection(Mutex<Option<Recent>>);

struct Recent {
    connection: Weak<Shared>,
    until: Moment,
    task: task::Id,
    /// Keeps the connection open between two writes.
    _linger: AbortOnDropHandle<()>,
}

impl Recent {
    fn reusable(&self, now: Moment) -> Option<Arc<Shared>> {
        let connection = self.connection.upgrade()?;
        let has_failed = match connection.opened.get() {
            Some(Ok((_, link))) => link.events.is_closed(),
            Some(Err(_)) => true,
            None => false,
        };
        (!has_failed && now < self.until).then_some(connection)
    }
}

impl RecentConnection {
    pub(super) fn get(&self, now: Moment) -> Arc<Shared> {
        let Some(task) = task::try_id() else { return Arc::default() };
        let mut recent = self.0.lock();
        let own = recent.as_ref().filter(|recent| recent.task == task);
        if let Some(connection) = own.and_then(|recent| recent.reusable(now)) {
            return connection;
        }

        let connection = Arc::<Shared>::default();
        let kept = Arc::clone(&connection);
        let linger = Spawner::new(Handle::current()).spawn(async move {
            sleep(REUSE_FOR).await;
            drop(kept);
        });
        *recent = Some(Recent {
            connection: Arc::downgrade(&connection),
            until: now.plus(REUSE_FOR),
            task,
            _linger: AbortOnDropHandle::new(linger),
        });
        connection
    }

    pub(super) fn close(&self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use std::{
        assert_matches,
        future::{pending, ready},
    };

    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn opener_that_is_no_longer_polled_does_not_block_the_others() {
        let shared = Shared::default();
        let mut parked = Box::pin(shared.get_or_open(pending()));
        assert!(parked.as_mut().now_or_never().is_none());

        let own = shared.get_or_open(ready(Err(NodeFailure::Overloaded { in_flight: 7 })));
        let opened = timeout(2 * WAIT_FOR_OPENER, own).await;
        assert_matches!(opened, Ok(Err(NodeFailure::Overloaded { in_flight: 7 })));
    }
}
