//! Reports servers that keep a waiting run from its lock. Such a run would otherwise hang silently under cron.

use std::time::Duration;

use quorumlock::Locker;
use tokio::time::sleep;

use super::wait::{is_busy_file, is_quarantined, node_states};
use crate::{
    clock,
    output::{
        failure::note,
        verbose::{prints_warnings, take_outage},
    },
};

/// Shorter outages are routine, and any output makes cron send a mail.
const REPORT_AFTER: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
        // Nodes that vote can still reject this lock, as an ACL for its key does.
        let rejection = take_outage().filter(|warning| warning.contains("server error"));
        if let Some(rejection) = rejection.filter(|_| locker.is_ready() && !self.is_reported) {
            self.is_reported = true;
            note(&format!("still waiting for {name:?}: {rejection}"));
        }

        // A quarantine ends by itself unless names are swapped, as does the wait for a turn on an SQLite file.
        let is_ending = is_quarantined(locker) && !node_states(locker).contains("named_nodes");
        let is_routine = locker.is_ready() || is_ending || is_busy_file(locker);
        if is_routine || self.is_reported || prints_warnings() {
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
