//! Reports outages, during which a waiting command would otherwise hang silently.

use std::{future::pending, time::Duration};

use quorumlock::{Locker, internal::OutageChange};
use tokio::time::sleep;

use super::wait::{is_busy_file, node_states};
use crate::{
    clock,
    output::{failure::note, show::printable, verbose::prints_warnings},
};

/// Shorter outages are routine, and any output makes cron send a mail.
const REPORT_AFTER: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Prints each cause of a node's outage once, and the recovery. Never resolves.
pub(super) async fn report_nodes<T>(locker: &Locker) -> T {
    let mut outages = locker.node_outages();
    while let Some((status, change)) = outages.next().await {
        if change == OutageChange::Recovered {
            note(&format!("{} is available again", status.node));
        } else {
            note(&format!("{} is unavailable: {}", status.node, status.state));
        }
    }
    pending().await
}

/// An outage that keeps a run from its lock.
#[derive(Debug, Default)]
pub(super) struct Outage {
    since: Option<Duration>,
    is_reported: bool,
}

impl Outage {
    /// Prints one message per run, once too few nodes have voted for a while. Never resolves.
    pub(super) async fn report<T>(&mut self, locker: &Locker, name: &str) -> T {
        loop {
            self.observe(locker, name);
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn observe(&mut self, locker: &Locker, name: &str) {
        if self.is_reported || prints_warnings() {
            return;
        }

        // Nodes that vote can still reject this lock, as an ACL for its key does.
        if let Some(rejection) = locker.rejection().filter(|_| locker.is_ready()) {
            self.is_reported = true;
            return note(&format!("still waiting for {name:?}: {}", printable(&rejection)));
        }

        // The wait for a turn on an SQLite file also ends by itself.
        if locker.is_ready() || locker.has_ending_quarantine() || is_busy_file(locker) {
            self.since = None;
            return;
        }

        let now = clock::now();
        if now.saturating_sub(*self.since.get_or_insert(now)) >= REPORT_AFTER {
            self.is_reported = true;
            note(&format!(
                "still waiting for {name:?}, because too few nodes can vote [{}]; \
                 run \"quorumlock doctor\"",
                node_states(locker)
            ));
        }
    }
}
