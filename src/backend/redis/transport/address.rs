//! Follows a configured address when a DNS record or load balancer moves it to a new master.
//!
//! An open connection stays on the old server, which can accept writes for longer than the new
//! master's quarantine. A second connection therefore checks where the address leads while the
//! server is a replica, or has lost a replica that may have been promoted.

use std::{sync::Arc, time::Duration};

use tokio::{
    runtime::Handle,
    time::{Instant, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::adapter::{Connector, Purpose, Socket, while_open};
use crate::{
    backend::redis::{link::Disconnector, protocol::Inspection},
    runtime::{Mutex, Spawner},
};

/// The minimum time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// How long an address may take to follow a promotion. After that, the replica counts as removed.
const MAX_LAG: Duration = Duration::from_mins(10);

/// The configured address of one connection.
#[derive(Debug)]
pub(super) struct Address {
    connector: Arc<Connector>,
    history: Arc<Mutex<History>>,
    check: Mutex<Option<AbortOnDropHandle<()>>>,
}

/// What a node's inspections have shown. It outlasts a connection, because the next one can lead to
/// the old master again.
#[derive(Debug, Default)]
pub(super) struct History {
    latest: Option<Inspection>,
    /// When a replica was last found to have left that server.
    last_departure: Option<Instant>,
    last_check: Option<Instant>,
}

impl History {
    /// Records an inspection, and returns whether the address must be checked now.
    fn needs_check(&mut self, server: &Inspection, now: Instant) -> bool {
        match self.latest.replace(server.clone()) {
            Some(before) if before.run_id != server.run_id => self.last_departure = None,
            Some(before) if has_lost_replica(&before, server) => self.last_departure = Some(now),
            Some(_) | None => {}
        }

        let lacks_replica = self.last_departure.is_some_and(|at| now.duration_since(at) < MAX_LAG);
        let may_be_replaced = lacks_replica || !server.is_master;
        let is_due = self.last_check.is_none_or(|at| now.duration_since(at) >= CHECK_INTERVAL);
        if may_be_replaced && is_due {
            self.last_check = Some(now);
        }
        may_be_replaced && is_due
    }
}

impl Address {
    pub(super) fn new(connector: Arc<Connector>, history: Arc<Mutex<History>>) -> Self {
        Self { connector, history, check: Mutex::default() }
    }

    /// Ends the connection if the address turns out to lead to another master than `server`.
    ///
    /// The check runs in the background, because renewals can be waiting for the inspection.
    pub(super) fn follow(&self, server: &Inspection, disconnector: Disconnector) {
        let mut check = self.check.lock();
        let is_checking = check.as_ref().is_some_and(|task| !task.is_finished());
        if !self.history.lock().needs_check(server, Instant::now()) || is_checking {
            return;
        }

        let connector = Arc::clone(&self.connector);
        let server = server.clone();
        let task = Spawner::new(Handle::current()).spawn(async move {
            let current = timeout(connector.timeout, Box::pin(inspect(&connector))).await;
            if current.ok().flatten().is_some_and(|current| replaces(&current, &server)) {
                disconnector.send("the address has moved to a new master").ok();
            }
        });
        *check = Some(AbortOnDropHandle::new(task));
    }
}

/// `CONFIG RESETSTAT` can hide a departure from its count.
fn has_lost_replica(before: &Inspection, after: &Inspection) -> bool {
    after.departed_replicas > before.departed_replicas || after.replicas < before.replicas
}

/// A proxy may report the same `run_id` for a master and its replica.
fn replaces(current: &Inspection, server: &Inspection) -> bool {
    current.is_master && (!server.is_master || current.run_id != server.run_id)
}

async fn inspect(connector: &Arc<Connector>) -> Option<Inspection> {
    let Socket { client, mut task } = connector.open(&[], Purpose::Data).await.ok()?;
    let info = while_open(&mut task, client.request("INFO", &[])).await.ok()?;
    Some(Inspection::parse(&info.as_text()?, None))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second of an inspection, the `run_id`, the attached replicas and all synchronizations.
    type Inspected = (u64, &'static str, u32, u32);

    /// Returns the seconds of the inspections that lead to a check.
    fn checks(inspections: &[Inspected]) -> Vec<u64> {
        let (mut history, start) = (History::default(), Instant::now());
        let mut checked = Vec::new();
        for (second, run_id, replicas, syncs) in inspections {
            let info = format!("run_id:{run_id}\nconnected_slaves:{replicas}\nsync_full:{syncs}");
            let now = start + Duration::from_secs(*second);
            if history.needs_check(&Inspection::parse(&info, None), now) {
                checked.push(*second);
            }
        }
        checked
    }

    #[test]
    fn removed_replica_ends_the_checks() {
        let removed = [(0, "a", 2, 2), (5, "a", 1, 2), (600, "a", 1, 2), (605, "a", 1, 2)];
        assert_eq!(checks(&removed), [5, 600]);
    }

    #[test]
    fn replica_that_left_between_two_inspections_starts_the_checks() {
        assert_eq!(checks(&[(0, "a", 1, 1), (5, "a", 1, 2)]), [5]);
        assert_eq!(checks(&[(0, "a", 0, 0), (5, "a", 0, 1)]), [5]);
    }

    #[test]
    fn reset_of_the_statistics_hides_no_departure() {
        assert_eq!(checks(&[(0, "a", 1, 1), (5, "a", 0, 0)]), [5]);
    }

    #[test]
    fn added_replica_earlier_loss_and_new_master_start_no_checks() {
        assert!(checks(&[(0, "a", 0, 3), (5, "a", 1, 4), (10, "b", 0, 9)]).is_empty());
    }
}
