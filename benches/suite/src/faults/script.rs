//! The faults, and the steps of one trial.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread::{self, ScopedJoinHandle},
    time::{Duration, Instant},
};

use super::{
    KINDS,
    client::{Client, LIMIT, Work},
    history::{History, Outcome},
};
use crate::{
    locker::{Kind, TTL, open},
    plan::runtime,
    support::{Server, eventually},
};

const SHORT_WORK: Work = Work::Await(Duration::from_millis(100));
/// Outlasts each fault, but not the TTL.
const USUAL_WORK: Work = Work::Await(Duration::from_secs(6));
/// Ends before a renewal could reveal a lost lock.
const BRIEF_WORK: Work = Work::Await(Duration::from_secs(2));
const BEYOND_TTL: Duration = TTL.saturating_add(Duration::from_secs(2));
/// Less than the half TTL for which quorumlock's holders may stall.
const BRIEF_FREEZE: Duration = Duration::from_secs(4);
const DOWNTIME: Duration = Duration::from_secs(1);
/// Lets the requests that follow a grant finish before the fault.
const SETTLING_TIME: Duration = Duration::from_millis(300);
const CLOCK_JUMP_MS: i64 = 60_000;
const CONTENDERS: usize = 10;
const CONTEST_TIME: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    LongWork,
    Restart,
    RestartAfterMissedGrant,
    UnobservedRestart,
    FrozenHolder,
    FrozenNode,
    Contention,
    ClockJump,
    ClockJumpAfterMissedGrant,
}

impl Fault {
    pub const ALL: [Self; 9] = [
        Self::LongWork,
        Self::Restart,
        Self::RestartAfterMissedGrant,
        Self::UnobservedRestart,
        Self::FrozenHolder,
        Self::FrozenNode,
        Self::Contention,
        Self::ClockJump,
        Self::ClockJumpAfterMissedGrant,
    ];

    pub fn description(self) -> &'static str {
        match self {
            Self::LongWork => "The work takes 12 s",
            Self::Restart => "A node restarts empty",
            Self::RestartAfterMissedGrant => {
                "A node restarts empty; another was down during the grant"
            }
            Self::UnobservedRestart => {
                "A node on localhost restarts empty while the only client is frozen for 4 s"
            }
            Self::FrozenHolder => "The holder is frozen for 12 s",
            Self::FrozenNode => "A node is frozen for 4 s, across a renewal",
            Self::Contention => "Ten clients contend for 6 s, and hold for 100 ms",
            Self::ClockJump => "A node's clock jumps a minute forward, 2 s before the write",
            Self::ClockJumpAfterMissedGrant => "The same; another node refused the grant",
        }
    }

    pub fn needs_quorum(self) -> bool {
        matches!(self, Self::RestartAfterMissedGrant | Self::ClockJumpAfterMissedGrant)
    }

    fn is_unobserved(self) -> bool {
        self == Self::UnobservedRestart
    }

    fn work(self) -> Work {
        match self {
            Self::LongWork => Work::Await(BEYOND_TTL),
            Self::FrozenHolder => Work::Freeze(BEYOND_TTL),
            Self::ClockJump | Self::ClockJumpAfterMissedGrant => BRIEF_WORK,
            _ if self.is_unobserved() => Work::Freeze(BRIEF_FREEZE),
            _ => USUAL_WORK,
        }
    }

    fn start_server(self, index: usize) -> Server {
        let jumps = matches!(self, Self::ClockJump | Self::ClockJumpAfterMissedGrant);
        if jumps && index == 0 { Server::with_clock() } else { Server::start() }
    }

    fn before_grant(self, servers: &[Server]) {
        match self {
            Self::RestartAfterMissedGrant => servers[2].kill(),
            Self::ClockJumpAfterMissedGrant => refuse_writes(&servers[2], true),
            _ => {}
        }
    }

    /// A client of distributed-lock-redis could not connect to a frozen node.
    fn while_rivals_wait(self, servers: &[Server]) {
        if self == Self::FrozenNode {
            thread::sleep(DOWNTIME);
            servers[0].freeze();
            thread::sleep(BRIEF_FREEZE);
            servers[0].thaw();
        }
    }

    fn after_grant(self, servers: &[Server]) {
        let restart = |server: &Server| {
            server.kill();
            thread::sleep(DOWNTIME);
            server.restart();
        };
        match self {
            Self::LongWork | Self::FrozenHolder | Self::FrozenNode | Self::Contention => {}
            Self::Restart | Self::UnobservedRestart => {
                restart(&servers[0]);
            }
            Self::RestartAfterMissedGrant => {
                servers[2].restart();
                restart(&servers[0]);
            }
            Self::ClockJump => servers[0].jump(CLOCK_JUMP_MS),
            Self::ClockJumpAfterMissedGrant => {
                refuse_writes(&servers[2], false);
                servers[0].jump(CLOCK_JUMP_MS);
            }
        }
    }
}

fn refuse_writes(server: &Server, refuses: bool) {
    server.ok(&["CONFIG", "SET", "min-replicas-to-write", if refuses { "1" } else { "0" }]);
}

struct Trial {
    fault: Fault,
    servers: Vec<Server>,
    urls: Vec<String>,
    histories: [History; KINDS.len()],
}

pub fn run(fault: Fault, nodes: usize) -> [Outcome; KINDS.len()] {
    let servers: Vec<_> = (0..nodes).map(|index| fault.start_server(index)).collect();
    let urls: Vec<_> = servers.iter().map(Server::url).collect();
    // This client only bootstraps the fleet: its `new_fleet()` could skip a quarantine.
    runtime()
        .block_on(async { open(Kind::Ours, &urls, TTL).await.expect("a client").shutdown().await });

    let trial = Trial { fault, servers, urls, histories: Default::default() };
    if fault == Fault::Contention {
        trial.contend();
    } else {
        trial.disturb_a_holder();
    }

    for (kind, history) in KINDS.iter().zip(&trial.histories) {
        if *kind == Kind::Ours {
            history.assert_tokens_increase();
        }
    }
    trial.histories.each_ref().map(History::outcome)
}

impl Trial {
    fn connect(&self, library: usize) -> Client<'_> {
        Client::connect(KINDS[library], &self.urls, &self.histories[library])
    }

    /// Records the time to connect as a wait, because it can include a quarantine.
    fn connect_during_outage(&self, library: usize) -> Client<'_> {
        let started = Instant::now();
        let client = self.connect(library);
        self.histories[library].record_wait(started.elapsed());
        client
    }

    /// Returns a client of each library, which has already used the servers.
    fn running_clients(&self) -> Vec<Client<'_>> {
        let clients = (0..KINDS.len()).map(|library| self.connect(library));
        clients.inspect(Client::warm_up).collect()
    }

    fn contend(&self) {
        let clients: Vec<_> = (0..CONTENDERS).flat_map(|_| self.running_clients()).collect();
        let until = Instant::now() + CONTEST_TIME;
        thread::scope(|scope| {
            for client in clients {
                scope.spawn(move || client.contend(SHORT_WORK, until));
            }
        });
    }

    fn disturb_a_holder(&self) {
        let fault = self.fault;
        let holders = self.running_clients();
        let probes = if fault.is_unobserved() { Vec::new() } else { self.running_clients() };
        let is_running = &AtomicBool::new(true);
        let goes_on = || is_running.load(Relaxed);

        thread::scope(|scope| {
            // 1. Each library's holder reads the counter, while another client requests free locks.
            fault.before_grant(&self.servers);
            for holder in holders {
                scope.spawn(move || holder.update(fault.work()));
            }
            eventually("the holders", LIMIT, || self.histories.iter().all(History::has_holder));
            for probe in probes {
                scope.spawn(move || probe.probe(goes_on));
            }

            // 2. The fault occurs.
            thread::sleep(SETTLING_TIME);
            fault.after_grant(&self.servers);

            // 3. A new client of each library requests the same lock.
            let mut rivals = Vec::new();
            for library in 0..KINDS.len() {
                rivals.push(scope.spawn(move || self.connect(library).update(SHORT_WORK)));
                if fault.is_unobserved() {
                    scope.spawn(move || self.connect_during_outage(library).probe(goes_on));
                }
            }
            fault.while_rivals_wait(&self.servers);
            let results: Vec<_> = rivals.into_iter().map(ScopedJoinHandle::join).collect();
            is_running.store(false, Relaxed);
            assert!(results.iter().all(Result::is_ok), "a client panicked");
        });
    }
}
