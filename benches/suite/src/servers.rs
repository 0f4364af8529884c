//! Manages the Redis and etcd servers for a benchmark.

#[cfg(feature = "etcd")]
use crate::support::etcd::Etcds;
use crate::{
    locker::Kind,
    support::{Fleet, Server},
};

pub struct Servers {
    fleet: Fleet,
    pids: Vec<u32>,
    #[cfg(feature = "etcd")]
    etcds: Etcds,
}

impl Servers {
    /// Starts `count` servers of each kind.
    pub fn start(count: usize) -> Self {
        let fleet = Fleet::start(count);
        let pids = fleet.iter().map(Server::pid).collect();
        #[cfg(feature = "etcd")]
        let etcds = Etcds::with_args(count, &[]);
        #[cfg(feature = "etcd")]
        (0..count).for_each(|member| etcds.freeze(member));
        Self {
            fleet,
            pids,
            #[cfg(feature = "etcd")]
            etcds,
        }
    }

    /// Returns the Redis servers.
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    /// Calls `used` with the addresses and process IDs of the servers for `kind`.
    ///
    /// etcd generates network and disk traffic even when idle, so it is paused during other
    /// measurements.
    pub fn of<T>(&self, kind: Kind, used: impl FnOnce(&[String], &[u32]) -> T) -> T {
        match kind {
            #[cfg(feature = "etcd")]
            Kind::Etcd => {
                let members = 0..self.fleet.len();
                members.clone().for_each(|member| self.etcds.thaw(member));
                self.etcds.wait_until_healthy();
                let done = used(&self.etcds.urls(), &self.etcds.pids());
                members.for_each(|member| self.etcds.freeze(member));
                done
            }
            _ => used(&self.fleet.urls(), &self.pids),
        }
    }
}
