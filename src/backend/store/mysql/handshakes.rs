//! Opens the store's own connections without abandoning their handshakes.
//!
//! After `max_connect_errors` abandoned handshakes in a row, the server blocks every program on the
//! client's host until an operator flushes its host cache. A stalled server still accepts TCP
//! connections, so each call that timed out would leave one.
//!
//! A handshake therefore outlives its call. While the server is silent, new ones start at a slow pace,
//! which still finds the next server after a failover.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use sqlx::{ConnectOptions, Connection, Error, MySql, MySqlConnection, mysql::MySqlConnectOptions};
use tokio::{
    sync::{Notify, oneshot},
    task::JoinSet,
    time::timeout,
};

use crate::{
    backend::store::private::Connect,
    runtime::{Clock, Moment, Mutex},
};

/// The server is silent once it has answered no handshake for this long.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// The time between the handshakes with a silent server.
const INTERVAL: Duration = Duration::from_secs(1);
/// Bounds the sockets to a silent server. The oldest are kept, because they fill its listen queue.
const MAX_KEPT: usize = 128;
/// Ends the handshakes with a server that has vanished.
const MAX_AGE: Duration = Duration::from_mins(10);

/// Returns a function that connects with the current `options`. Dropping it ends the handshakes.
pub(super) fn connector(
    options: impl Fn() -> Result<MySqlConnectOptions, Error> + Send + Sync + 'static,
) -> Connect<MySql> {
    let handshakes = Arc::new(Handshakes::default());
    Box::new(move || {
        let handshakes = Arc::clone(&handshakes);
        let options = options();
        async move { handshakes.connect(options?.disable_statement_logging()).await }.boxed()
    })
}

#[derive(Default)]
struct Handshakes {
    pace: Arc<Pace>,
    tasks: Mutex<JoinSet<()>>,
}

impl Handshakes {
    async fn connect(&self, options: MySqlConnectOptions) -> Result<MySqlConnection, Error> {
        self.pace.turn().await;
        self.start(options).await.map_err(|_| Error::WorkerCrashed)?
    }

    fn start(
        &self,
        options: MySqlConnectOptions,
    ) -> oneshot::Receiver<Result<MySqlConnection, Error>> {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        let is_kept = tasks.len() < MAX_KEPT;

        let pace = Arc::clone(&self.pace);
        let (mut caller, receiver) = oneshot::channel();
        let handshake = async move {
            let result = tokio::select! {
                result = options.connect() => result,
                () = caller.closed(), if !is_kept => return,
            };
            pace.end_silence();
            if let Err(Ok(unwanted)) = caller.send(result) {
                unwanted.close().await.ok();
            }
        };
        tasks.spawn(timeout(MAX_AGE, handshake).map(drop));
        receiver
    }
}

#[derive(Default)]
struct Pace {
    /// `None` unless a handshake has started since the latest one ended.
    unanswered: Mutex<Option<Unanswered>>,
    answered: Notify,
}

/// When the first and the latest handshake started.
#[derive(Clone, Copy)]
struct Unanswered {
    first: Moment,
    latest: Moment,
}

impl Pace {
    /// Waits until a handshake may start.
    async fn turn(&self) {
        loop {
            // Created before the state is read, so that no answer is missed.
            let answered = self.answered.notified();
            let Err(pause) = self.try_turn(Clock::System.now()) else { return };
            timeout(pause, answered).await.ok();
        }
    }

    /// Records the start of a handshake, or returns the time until one may start.
    fn try_turn(&self, now: Moment) -> Result<(), Duration> {
        let mut unanswered = self.unanswered.lock();
        let Unanswered { first, latest } =
            unanswered.get_or_insert(Unanswered { first: now, latest: now });

        let is_silent = now.since(*first) >= SILENT_AFTER;
        let pause = latest.plus(INTERVAL).since(now);
        if is_silent && !pause.is_zero() {
            return Err(pause);
        }
        *latest = now;
        Ok(())
    }

    fn end_silence(&self) {
        *self.unanswered.lock() = None;
        self.answered.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_server_gets_one_handshake_per_interval() {
        let pace = Pace::default();
        let silent = Moment::ORIGIN.plus(SILENT_AFTER);
        let turns = [Moment::ORIGIN, Moment::ORIGIN, silent, silent].map(|now| pace.try_turn(now));
        assert_eq!(turns, [Ok(()), Ok(()), Ok(()), Err(INTERVAL)]);

        pace.end_silence();
        assert_eq!(pace.try_turn(silent), Ok(()));
    }
}
