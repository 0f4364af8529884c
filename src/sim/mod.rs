//! Simulated nodes, to test *your* code when a lock is refused, lost or slow.
//!
//! A [`SimCluster`] takes the place of the servers and the network. All else is the code that runs in production.
//! Time is tokio's. Under a paused clock (`#[tokio::test(start_paused = true)]`) hours pass in milliseconds, and a run
//! follows from its seed.
//!
//! ```
//! use quorumlock::{LockOptions, Locker, sim::SimCluster};
//! use std::time::Duration;
//!
//! # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?.block_on(async {
//! let cluster = SimCluster::new(5);
//! let process = cluster.client();
//! let locker = Locker::builder().sim_client(&process).new_fleet().connect().await?;
//! let guard = locker.acquire("nightly-report").await?;
//!
//! // The holder's process stands still for longer than the ttl, and another client gets the lock.
//! process.pause();
//! let other = Locker::builder().sim(&cluster).new_fleet().connect().await?;
//! let options = LockOptions::new().wait_timeout(Duration::from_secs(15));
//! let _second = other.acquire_with("nightly-report", options).await?;
//! process.resume();
//! assert_eq!(guard.remaining(), Duration::ZERO);
//! assert!(guard.release().await.is_err_and(|error| error.is_lost()));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! # })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # What is simulated
//!
//! - A node answers as a real server does; the tests of this library compare the two.
//! - A node has its own wall clock, which can drift and jump. Keys expire by it.
//! - A crash loses what the node's [`Persistence`] does not keep.
//! - Connections are ordered, and both sides hear of the end, as with TCP.
//! - Messages take a random time. They can be lost, doubled or held back.
//!
//! Memory limits, TLS, authentication and the Redis protocol are not simulated.

mod faults;
mod deployment;
mod master;
mod counting;
mod queue;
mod node;
mod admin;
mod wire;
mod world;
mod server;
mod control;
pub mod history;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use rand::{SeedableRng, rngs::StdRng};
use tokio::{runtime::Handle, time::Instant};

pub use faults::LinkFaults;
pub use master::Persistence;
pub use node::{SimLink, SimNode};
pub use world::BrokenAssumption;

use crate::{
    runtime::{
        clock::{Clock, SimClock},
        gate::Gate,
        rng::RandomSource,
        spawn::{Environment, Spawner},
    },
    types::{node::NodeName, owner_id::OwnerId},
};
use deployment::Deployment;
use world::World;

/// The identity of clients without a name. Tests see and set the owner id alone.
const UNNAMED: &str = "sim";

/// Simulated nodes and the network to them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SimCluster {
    world: World,
    origin: Instant,
}

impl SimCluster {
    /// A cluster of `nodes` healthy nodes, with a fixed seed.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime with time enabled.
    #[must_use]
    pub fn new(nodes: usize) -> Self {
        Self::with_seed(nodes, 0)
    }

    /// A cluster of `nodes` healthy nodes. All chance in it follows from `seed`.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime with time enabled.
    #[must_use]
    pub fn with_seed(nodes: usize, seed: u64) -> Self {
        let origin = Instant::now();
        let names = (0..nodes).map(|node| format!("n{node}")).collect();
        let world = World::new(names, seed, origin);
        // The driver ends with the last handle to the cluster.
        drop(Spawner::new(Handle::current()).spawn(world.driver()));
        Self { world, origin }
    }

    /// A Sentinel or Cluster deployment, which clients use as a single node. Server 0 is the first master.
    #[doc(hidden)]
    #[must_use]
    pub fn deployment(servers: usize, seed: u64) -> Self {
        let cluster: Self = Self::with_seed(servers, seed);
        cluster.world.with(|state| state.deployment = Some(Deployment::default()));
        cluster
    }

    /// Replaces a server's keys with those of the deployment's master. There is no other replication.
    #[doc(hidden)]
    pub fn replicate_to(&self, node: usize) {
        self.world.with(|state| state.replicate_to(node));
    }

    /// Promotes a server of the deployment. The deposed master keeps its connections and still accepts writes.
    #[doc(hidden)]
    pub fn fail_over(&self, node: usize) {
        self.world.with(|state| state.fail_over(node));
    }

    /// How many nodes there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.world.with(|state| state.nodes().len())
    }

    /// Whether there are no nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// True time since the cluster was made.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.world.with(|state| state.now())
    }

    /// A new client process, whose clock keeps true time.
    #[must_use]
    pub fn client(&self) -> SimClient {
        self.client_with_clock(0)
    }

    /// A new client process, whose clock runs `ppm` millionths faster than true time.
    #[must_use]
    pub fn client_with_clock(&self, ppm: i32) -> SimClient {
        let (id, seed) = self.world.with(world::State::new_client);
        SimClient {
            id,
            ppm,
            world: self.world.clone(),
            origin: self.origin,
            gate: Gate::default(),
            random: RandomSource::Seeded(Arc::new(Mutex::new(StdRng::seed_from_u64(seed)))),
        }
    }

    /// The node stops, as with `SIGSTOP`. Requests to it wait.
    pub fn freeze(&self, node: usize) {
        self.world.with(|state| state.freeze(node));
    }

    /// The node goes on, and executes the requests that waited.
    pub fn thaw(&self, node: usize) {
        self.world.with(|state| state.thaw(node));
    }

    /// The node's process ends at once.
    pub fn crash(&self, node: usize) {
        self.world.with(|state| state.crash(node));
    }

    /// The node's process starts again, with the keys that its persistence kept.
    pub fn restart(&self, node: usize) {
        self.world.with(|state| state.restart(node));
    }

    /// Which keys the node still has after a crash. Defaults to none.
    pub fn set_persistence(&self, node: usize, persistence: Persistence) {
        self.world
            .with(|state| state.master(node, |master, _| master.set_persistence(persistence)));
    }

    /// The node's wall clock jumps by so many milliseconds, forwards or back.
    pub fn jump_clock(&self, node: usize, ms: i64) {
        self.world.with(|state| {
            state.master(node, |master, now| master.jump_clock(ms, now));
            state.assumption_broken(node, "a clock jumped");
        });
    }

    /// From now on, the node's wall clock runs `ppm` millionths faster than true time.
    ///
    /// This is none of the [broken assumptions](Self::broken_assumptions): clients allow for some drift
    /// ([`ClockDrift`](crate::ClockDrift)).
    pub fn set_clock_rate(&self, node: usize, ppm: i32) {
        self.world.with(|state| state.master(node, |master, now| master.set_clock_rate(ppm, now)));
    }

    /// `SCRIPT FLUSH` on the node.
    pub fn flush_scripts(&self, node: usize) {
        self.world.with(|state| state.master(node, |master, _| master.flush_scripts()));
    }

    /// `FLUSHALL` on the node.
    pub fn flush_all(&self, node: usize) {
        self.world.with(|state| {
            if state.master(node, master::Master::flush_all) == Some(true) {
                state.assumption_broken(node, "a node forgot");
            }
        });
    }

    /// Whether clients may use `CLIENT KILL`. Defaults to `true`.
    pub fn allow_client_kill(&self, node: usize, allowed: bool) {
        self.world.with(|state| state.allow_kill(node, allowed));
    }

    /// Sets a key from outside. Without a `value` it becomes something other than a string.
    pub fn set_key(&self, node: usize, key: &str, value: Option<&str>, ttl: Option<Duration>) {
        let ttl_ms = ttl.map(crate::types::options::millis);
        let lock_value = value.filter(|value| OwnerId::parse(value).is_some());
        let lock_value = lock_value.map(|owner| format!("{owner}@{UNNAMED}"));
        let value = lock_value.as_deref().or(value);
        self.world.with(|state| {
            let overwritten = state.master(node, |master, now| {
                let existed = master.delete(key, now);
                master.set(key, value, ttl_ms, now);
                existed
            });
            if overwritten == Some(true) {
                state.assumption_broken(node, "a key was overwritten");
            }
        });
    }

    /// Deletes a key from outside.
    pub fn delete_key(&self, node: usize, key: &str) {
        self.world.with(|state| {
            if state.master(node, |master, now| master.delete(key, now)) == Some(true) {
                state.assumption_broken(node, "a key was deleted");
            }
        });
    }

    /// The node's live keys and their values, even while the node does not answer.
    #[must_use]
    pub fn keys(&self, node: usize) -> BTreeMap<String, String> {
        let keys = self.world.with(|state| state.master(node, |master, now| master.keys(now)));
        let snapshot = |(key, value): (String, String)| {
            let owner = value.strip_suffix(UNNAMED).and_then(|value| value.strip_suffix('@'));
            (key, owner.map_or(value.clone(), str::to_owned))
        };
        keys.into_iter().flatten().map(snapshot).collect()
    }

    /// As `PTTL` on the node: milliseconds, -1 without a ttl, -2 without the key.
    #[must_use]
    pub fn pttl(&self, node: usize, key: &str) -> i64 {
        self.world
            .with(|state| state.master(node, |master, now| master.pttl(key, now)))
            .unwrap_or(-2)
    }

    /// Whether the node's process runs.
    #[must_use]
    pub fn is_up(&self, node: usize) -> bool {
        self.world.with(|state| state.is_up(node))
    }

    /// Whether the node is frozen.
    #[must_use]
    pub fn is_frozen(&self, node: usize) -> bool {
        self.world.with(|state| state.is_frozen(node))
    }

    /// The faults that broke an assumption of the lock's safety so far.
    #[must_use]
    pub fn broken_assumptions(&self) -> Vec<BrokenAssumption> {
        self.world.with(|state| state.broken().to_vec())
    }

    /// On new connections, a client sends up to so many operations in one command, as it does to real nodes.
    /// Defaults to one.
    pub fn send_together(&self, max_count: usize) {
        self.world.with(|state| state.max_batch = max_count.max(1));
    }

    /// How many fencing tokens a node writes ahead. Defaults to 64, as on real nodes. Smaller steps show faults of the
    /// counting sooner. Call it before the first lock.
    pub fn count_in_steps(&self, step: u64) {
        for node in 0..self.len() {
            self.world.with(|state| state.master(node, |master, _| master.step = step.max(1)));
        }
    }

    /// How many operations all nodes have executed.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.world.with(|state| state.operations())
    }

    /// Writes down all events from now on.
    pub fn start_trace(&self) {
        self.world.with(world::State::start_trace);
    }

    /// The events since the trace was started, one line each, with the true time in seconds.
    #[must_use]
    pub fn take_trace(&self) -> String {
        self.world.with(world::State::take_trace)
    }

    /// Adds a line to the trace.
    pub fn note(&self, line: impl FnOnce() -> String) {
        self.world.with(|state| state.note(|_| line()));
    }
}

/// A simulated client process. It runs the tasks of its [`Locker`](crate::Locker)s.
#[derive(Clone, Debug)]
pub struct SimClient {
    id: usize,
    ppm: i32,
    world: World,
    origin: Instant,
    gate: Gate,
    random: RandomSource,
}

impl SimClient {
    /// The process stops while time goes on, as with `SIGSTOP`. That stops the tasks of its `Locker`s and all that
    /// [`run`](Self::run) started.
    pub fn pause(&self) {
        self.world.with(|state| state.note(|_| format!("c{} pauses", self.id)));
        self.gate.close();
    }

    /// The process goes on.
    pub fn resume(&self) {
        self.world.with(|state| state.note(|_| format!("c{} resumes", self.id)));
        self.gate.open();
    }

    /// The process ends at once, as with `SIGKILL`. It releases no lock.
    pub fn kill(&self) {
        self.world.with(|state| state.note(|_| format!("c{} dies", self.id)));
        self.gate.kill();
    }

    /// Runs a task in this process. `None`: the process was killed before the task ended.
    pub async fn run<F: Future>(&self, task: F) -> Option<F::Output> {
        self.gate.guard(task).await
    }

    /// Changes the network between this client and one node.
    pub fn set_link(&self, node: usize, faults: LinkFaults) {
        self.world.with(|state| state.set_faults(self.id, node, faults));
    }

    /// Sets the one-way latency to the peers that confirm a deployment's master. Defaults to 1 ms.
    #[doc(hidden)]
    pub fn set_peer_latency(&self, latency: Duration) {
        self.world.with(|state| state.deployment.as_mut()?.latencies.insert(self.id, latency));
    }

    /// Breaks the connections to one node. The node still gets what was sent before.
    pub fn reset_link(&self, node: usize) {
        self.world.with(|state| state.reset_link(self.id, node));
    }

    /// How much true time passes while the clock of this process shows `span`.
    #[must_use]
    pub fn true_span(&self, span: Duration) -> Duration {
        let parts = u128::from(1_000_000_u32.saturating_add_signed(self.ppm)).max(1);
        let nanos = span.as_nanos().saturating_mul(1_000_000).div_ceil(parts);
        u64::try_from(nanos).map_or(Duration::MAX, Duration::from_nanos)
    }

    /// The nodes, as this client reaches them.
    #[must_use]
    pub fn nodes(&self, connect_timeout: Duration) -> Vec<SimNode> {
        let names: Vec<String> = self.world.with(|state| {
            if state.deployment.is_some() { vec!["deployment".to_owned()] } else { state.nodes() }
        });
        let nodes = names.iter().enumerate().map(|(node, name)| SimNode {
            name: NodeName::new(name),
            world: self.world.clone(),
            client: self.id,
            node,
            connect_timeout,
        });
        nodes.collect()
    }

    pub(crate) fn environment(&self, runtime: Handle) -> Environment {
        Environment {
            spawner: Spawner::gated(runtime, self.gate.clone()),
            clock: Clock::Simulated(SimClock::new(self.origin, self.ppm)),
            random: self.random.clone(),
            identity: UNNAMED.to_owned(),
        }
    }
}
