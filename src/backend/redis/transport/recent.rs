//! Shares one connection among the administrative writes of one task, such as a thousand revocations.
//!
//! A connection only works while the runtime that opened it runs. Other tasks may be on another
//! runtime, and so may the calls of `block_on`, so they do not share it.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{runtime::Handle, sync::OnceCell, task, time::sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{commands::Commands, connection::RedisLink};
use crate::{
    runtime::{Clock, Moment, Mutex, Spawner},
    types::NodeFailure,
};

/// Short, because only a new connection finds the current master.
const REUSE_FOR: Duration = Duration::from_secs(1);

/// The first user opens the connection, and the others get its result.
pub(super) type Shared = OnceCell<Result<(Commands, RedisLink), NodeFailure>>;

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
    fn reusable(&self) -> Option<Arc<Shared>> {
        let connection = self.connection.upgrade()?;
        let has_failed = match connection.get() {
            Some(Ok((_, link))) => link.task.is_finished(),
            Some(Err(_)) => true,
            None => false,
        };
        (!has_failed && Clock::System.now() < self.until).then_some(connection)
    }
}

impl RecentConnection {
    pub(super) fn get(&self) -> Arc<Shared> {
        let Some(task) = task::try_id() else { return Arc::default() };
        let mut recent = self.0.lock();
        let own = recent.as_ref().filter(|recent| recent.task == task);
        if let Some(connection) = own.and_then(Recent::reusable) {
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
            until: Clock::System.now().plus(REUSE_FOR),
            task,
            _linger: AbortOnDropHandle::new(linger),
        });
        connection
    }

    pub(super) fn close(&self) {
        *self.0.lock() = None;
    }
}
