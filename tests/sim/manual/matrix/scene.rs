//! The test fixture: two clients, one or five nodes, and a shared store.

use std::{ops::Deref, time::Duration};

use quorumlock::{
    FencedGuard, FencingToken, LockGuard, LockOptions, Locker,
    fenced::memory::Resources,
    sim::{LinkFaults, Persistence, SimClient, SimCluster},
};

use crate::fixture::pass;

/// The lock configuration under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mode {
    pub(super) is_single: bool,
    pub(super) is_fenced: bool,
    pub(super) masters: Masters,
}

/// The nodes' persistence and quarantine policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Masters {
    pub(super) disk: Disk,
    pub(super) admission: Admission,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disk {
    /// A crash loses all data.
    Volatile,
    /// Acknowledged writes survive a crash (`appendfsync always`).
    Durable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// A restarted node is quarantined for the longest TTL. This is the default.
    On,
    /// Durable nodes skip the quarantine (`trust_durability`).
    Trusting,
    /// All nodes skip the quarantine (`without_quarantine`).
    Off,
}

/// Client indices.
pub(super) const ONE: usize = 0;
pub(super) const TWO: usize = 1;
/// The TTL of every lock, equal to the library's default.
pub(super) const TTL: Duration = Duration::from_secs(10);
/// A free lock counts as unavailable if it cannot be acquired within this time.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of the follow-up acquisition, which outlasts any quarantine.
const LONG: Duration = Duration::from_secs(65);

/// The observations from one run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the observations are independent")]
pub(super) struct Observations {
    /// Two guards had `remaining() > 0` at one instant.
    pub(super) two_holders: bool,
    /// The store accepted an earlier holder's write after a later holder's.
    pub(super) late_write: bool,
    /// The store rejected a stale write.
    pub(super) late_refused: bool,
    /// The store rejected the latest holder's write.
    pub(super) holder_refused: bool,
    /// A token was not higher than its predecessor.
    pub(super) tokens_back: bool,
    /// Acquiring a free lock timed out.
    pub(super) unavailable: bool,
}

#[derive(Debug)]
enum Guard {
    Plain(LockGuard),
    Fenced(FencedGuard),
}

impl Deref for Guard {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        match self {
            Self::Plain(guard) => guard,
            Self::Fenced(guard) => guard,
        }
    }
}

/// A holder's index in acquisition order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Holder(usize);

pub(super) struct Scene {
    mode: Mode,
    pub(super) cluster: SimCluster,
    pub(super) clients: [SimClient; 2],
    locks: [Locker; 2],
    /// Guards in acquisition order. Released guards are `None`.
    guards: Vec<Option<Guard>>,
    tokens: Vec<FencingToken>,
    /// The holders whose writes passed the token check.
    fenced: Resources<Vec<usize>>,
    /// The holders that wrote to the unfenced store.
    unfenced: Vec<usize>,
    seen: Observations,
}

impl Scene {
    pub(super) async fn new(mode: Mode, slow_clock_ppm: i32) -> Self {
        let cluster = SimCluster::new(if mode.is_single { 1 } else { 5 });
        for node in 0..cluster.len() {
            cluster.set_persistence(
                node,
                match mode.masters.disk {
                    Disk::Volatile => Persistence::None,
                    Disk::Durable => Persistence::Always,
                },
            );
        }
        let clients = [cluster.client_with_clock(slow_clock_ppm), cluster.client()];
        let builder = |client| {
            let builder = Locker::builder().sim_client(client).ttl(TTL);
            match mode.masters.admission {
                Admission::On => builder,
                Admission::Trusting => builder.trust_durability(),
                Admission::Off => builder.without_quarantine(),
            }
        };
        let one = builder(&clients[ONE]).connect().await.unwrap();
        let two = builder(&clients[TWO]).connect().await.unwrap();
        let (guards, tokens, unfenced) = (Vec::new(), Vec::new(), Vec::new());
        let (locks, fenced, seen) = ([one, two], Resources::new(), Observations::default());
        Self { mode, cluster, clients, locks, guards, tokens, fenced, unfenced, seen }
    }

    /// Returns the index of node C, or of the only node.
    pub(super) fn c(&self) -> usize {
        if self.mode.is_single { 0 } else { 2 }
    }

    /// Partitions the network: client 1 reaches A, B and C, and client 2 reaches C, D and E.
    pub(super) async fn partition(&self) {
        if !self.mode.is_single {
            for (client, nodes) in [(ONE, [3, 4]), (TWO, [0, 1])] {
                for node in nodes {
                    self.clients[client].set_link(node, LinkFaults::partitioned());
                }
            }
        }
        pass(Duration::from_secs(1)).await;
    }

    /// Heals the partition.
    async fn heal(&self) {
        for client in &self.clients {
            (0..self.cluster.len()).for_each(|node| client.set_link(node, LinkFaults::default()));
        }
        pass(Duration::from_secs(1)).await;
    }

    /// Acquires the lock as `client`. Returns `None` on failure.
    pub(super) async fn acquire(&mut self, client: usize, options: LockOptions) -> Option<Holder> {
        let asked = acquire_guard(self.locks[client].clone(), self.mode.is_fenced, options);
        let guard = self.clients[client].run(asked).await.expect("the client is running");
        guard.map(|guard| self.granted(guard))
    }

    /// Like [`acquire`](Self::acquire), but pauses the client while its grants are in flight, and
    /// resumes it after `meanwhile` completes.
    pub(super) async fn acquire_paused(
        &mut self,
        client: usize,
        meanwhile: impl AsyncFnOnce(&mut Self),
    ) -> Option<Holder> {
        let process = self.clients[client].clone();
        let asked = acquire_guard(self.locks[client].clone(), self.mode.is_fenced, once());
        let asleep = process.clone();
        let asking = tokio::spawn(async move { asleep.run(asked).await });
        pass(Duration::from_millis(1)).await;
        let has_granted = |node| self.cluster.keys(node).contains_key("quorumlock:lock:r");
        assert!((0..self.cluster.len()).all(has_granted) && !asking.is_finished());
        process.pause();
        meanwhile(self).await;
        process.resume();
        let guard = asking.await.unwrap().expect("the client is running");
        guard.map(|guard| self.granted(guard))
    }

    fn granted(&mut self, guard: Guard) -> Holder {
        if let Guard::Fenced(guard) = &guard {
            // Acquisitions are sequential, so tokens must increase.
            self.seen.tokens_back |= self.tokens.last().is_some_and(|last| guard.token() <= *last);
            self.tokens.push(guard.token());
        }
        self.guards.push(Some(guard));
        self.record_overlap();
        Holder(self.guards.len() - 1)
    }

    /// Records whether two guards are currently valid.
    fn record_overlap(&mut self) {
        let holds = |guard: &&Guard| !guard.remaining().is_zero();
        self.seen.two_holders |= self.guards.iter().flatten().filter(holds).count() > 1;
    }

    /// Returns the holder's remaining validity, or zero after its release.
    pub(super) fn remaining(&self, holder: Holder) -> Duration {
        self.guards[holder.0].as_ref().map_or(Duration::ZERO, |guard| guard.remaining())
    }

    /// Delivers a holder's write to the store.
    pub(super) fn write(&mut self, Holder(holder): Holder) {
        let taken = if self.mode.is_fenced {
            let writers = |writers: &mut Vec<usize>| writers.push(holder);
            self.fenced.write("r", self.tokens[holder], writers).is_ok()
        } else {
            self.unfenced.push(holder);
            true
        };
        let writers = if self.mode.is_fenced { self.fenced.get("r") } else { None };
        let writers = writers.unwrap_or_else(|| self.unfenced.clone());
        self.seen.late_write |= !writers.is_sorted();
        self.seen.late_refused |= !taken && writers.iter().any(|writer| *writer > holder);
        self.seen.holder_refused |= !taken && holder + 1 == self.guards.len();
    }

    pub(super) async fn release(&mut self, Holder(holder): Holder) {
        match self.guards[holder].take() {
            Some(Guard::Plain(guard)) => drop(guard.release().await),
            Some(Guard::Fenced(guard)) => drop(guard.release().await),
            None => {}
        }
    }

    /// Has client 2 compete for client 1's lock. If it succeeds, it writes, and client 1 then
    /// writes if its guard is still valid. Otherwise only client 1 writes. Both then release.
    pub(super) async fn contest(&mut self, first: Holder, options: LockOptions) {
        match self.acquire(TWO, options).await {
            Some(second) => {
                self.write(second);
                if !self.remaining(first).is_zero() {
                    self.write(first);
                }
                self.release(second).await;
            }
            None => self.write(first),
        }
        self.release(first).await;
    }

    /// Heals the network, releases all guards and checks that client 2 can acquire the lock and
    /// write.
    pub(super) async fn end(mut self) -> Observations {
        self.heal().await;
        for holder in 0..self.guards.len() {
            self.release(Holder(holder)).await;
        }
        for wait in [AVAILABILITY_TIMEOUT, LONG] {
            if let Some(last) = self.acquire(TWO, LockOptions::new().wait_timeout(wait)).await {
                self.write(last);
                self.release(last).await;
                break;
            }
            self.seen.unavailable = true;
        }
        self.seen
    }
}

/// Returns options for a single attempt.
pub(super) fn once() -> LockOptions {
    LockOptions::new().wait_timeout(Duration::ZERO)
}

/// Returns options that retry for one second, which is long enough to reconnect.
pub(super) fn soon() -> LockOptions {
    LockOptions::new().wait_timeout(Duration::from_secs(1))
}

async fn acquire_guard(lock: Locker, is_fenced: bool, options: LockOptions) -> Option<Guard> {
    if is_fenced {
        lock.with_options(options).acquire_fenced("r").await.ok().map(Guard::Fenced)
    } else {
        lock.with_options(options).acquire("r").await.ok().map(Guard::Plain)
    }
}
