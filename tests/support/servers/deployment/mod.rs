//! Real Sentinel and Cluster deployments.
#![expect(clippy::arithmetic_side_effects, reason = "a failing test may panic")]

mod cluster;
mod sentinels;

pub use cluster::{Cluster, Migration};
pub use sentinels::Sentinels;

use std::{thread, time::Duration};

use super::{Server, eventually};

const LIMIT: Duration = Duration::from_mins(1);
/// A master sends its data to a new replica at once.
const NO_DELAY: [&str; 2] = ["--repl-diskless-sync-delay", "0"];

/// A deployment with one lock master at a time. Servers are identified by index.
pub trait Deployment: Send + Sync {
    fn url(&self) -> String;

    fn servers(&self) -> &[Server];

    /// The lock master, according to a majority of the sentinels or Cluster nodes.
    fn master(&self) -> Option<usize>;

    /// Starts a manual failover. May return before a majority reports the new master.
    fn switch_by_hand(&self);

    /// Restarts a server other than the lock master on a new port.
    fn relocate(&self, index: usize);

    /// Waits until all replicas are in sync and all members agree on the topology.
    fn settle(&self);

    /// Sets whether a failure of the lock master leads to a failover. A Cluster changes this on `replicas`.
    fn set_automatic_failover(&self, replicas: &[usize], is_enabled: bool);

    /// Waits for a majority to report the same master, because a busy peer may not reply in time.
    fn agreed_master(&self) -> usize {
        let mut master = None;
        wait_for("a majority for one master", || {
            master = self.master();
            master.is_some()
        });
        master.expect("a master")
    }

    fn master_server(&self) -> &Server {
        &self.servers()[self.agreed_master()]
    }

    /// The replicas of the lock master. All servers must be running.
    fn replicas(&self) -> Vec<usize> {
        let port = self.master_server().port().to_string();
        let follows = |index: &usize| {
            self.servers()[*index].info("replication").get("master_port") == Some(&port)
        };
        (0..self.servers().len()).filter(follows).collect()
    }
}

/// Like [`eventually`], with a longer poll interval for conditions that open many connections.
#[track_caller]
pub fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, LIMIT, || {
        let holds = condition();
        if !holds {
            thread::sleep(Duration::from_millis(50));
        }
        holds
    });
}

pub fn is_master(server: &Server) -> bool {
    server.info("replication")["role"] == "master"
}

fn is_in_sync(server: &Server) -> bool {
    server.info("replication").get("master_link_status").is_some_and(|status| status == "up")
}

/// The index of the server whose port is in more than half of the reports.
fn majority(servers: &[Server], reports: &[Option<u16>]) -> Option<usize> {
    servers.iter().position(|server| {
        reports.iter().filter(|port| **port == Some(server.port())).count() > reports.len() / 2
    })
}
