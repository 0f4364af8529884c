//! The counted workloads, and the processes that each one needs.

use std::{path::Path, time::Duration};

use super::{
    NAME,
    callgrind::Profile,
    client::{self, Outcome},
    lockstep, proxy, quorum, readers,
    server::CountedServer,
};
use crate::{child::Running, eviction, locker::Kind, plan::Plan, previous, support::Fleet};

/// Minimizes the server's work that depends on elapsed time: periodic tasks and the slow log.
const SERVER_ARGUMENTS: [&str; 4] = ["--hz", "1", "--slowlog-log-slower-than", "-1"];
/// The default node timeout for one server.
const STALL: Duration = Duration::from_secs(1);
/// Paused time prevents timeouts, but a lock is due for renewal after a third of its TTL.
const QUORUM_STALL: Duration = Duration::from_secs(3);
const ATTEMPTS: usize = 3;

#[derive(Clone, Copy)]
pub struct Row {
    pub name: &'static str,
    side: Side,
    setup: Setup,
    /// The total over all clients.
    tasks: usize,
}

/// The process that runs under callgrind.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Server,
    Client,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Setup {
    Single,
    Evicting,
    Quorum {
        clients: usize,
    },
    /// One server, on which that many readers hold a lock.
    Readers {
        others: usize,
    },
}

pub struct Count {
    pub instructions_per_pair: f64,
    /// The fraction of acquisitions that took a second round.
    pub raised_share: f64,
}

impl Row {
    pub const fn server(name: &'static str, setup: Setup, tasks: usize) -> Self {
        Self { name, side: Side::Server, setup, tasks }
    }

    pub const fn client(name: &'static str, setup: Setup, tasks: usize) -> Self {
        Self { name, side: Side::Client, setup, tasks }
    }

    pub fn is_quorum(self) -> bool {
        matches!(self.setup, Setup::Quorum { .. })
    }

    /// Returns the implementations to count.
    pub fn kinds(self, plan: Plan) -> &'static [Kind] {
        match (self.setup, plan) {
            (Setup::Readers { .. }, _) => &[Kind::Ours, Kind::Shared],
            // rslock does not change with the library, and a shorter run would be less precise.
            (_, Plan::Quick) => &[Kind::Ours, Kind::Previous],
            _ => &[Kind::Ours, Kind::Previous, Kind::Rslock],
        }
    }

    /// Runs the workload, and saves the profile in `directory`.
    pub fn count(self, kind: Kind, directory: &Path) -> Count {
        let file = directory.join(self.file_name(kind));
        let pairs = (self.tasks * client::pairs_per_task(self.tasks)) as f64;
        let (program, subject) = previous::resolve(kind).expect("a program for this kind");
        let stall = if self.is_quorum() { QUORUM_STALL } else { STALL };

        for _ in 0..ATTEMPTS {
            let profile = Profile::new();
            let Outcome { slowest, raised } = match self.side {
                Side::Server => self.profile_server(&program, subject, &profile),
                Side::Client => self.profile_client(&program, subject, &profile),
            };
            if slowest < stall {
                return Count {
                    instructions_per_pair: profile.save(&file) as f64 / pairs,
                    raised_share: raised as f64 / pairs,
                };
            }
            eprintln!("{NAME}, {}: a pair of {kind} stalled for {slowest:.1?}", self.name);
        }
        panic!("{NAME}, {}: {kind} stalled in {ATTEMPTS} runs; reduce the load", self.name)
    }

    fn file_name(self, kind: Kind) -> String {
        let side = if self.side == Side::Server { "server" } else { "client" };
        let kind = kind.name().replace(',', "").replace(' ', "-");
        let tasks = self.tasks;
        match self.setup {
            Setup::Single => format!("{side}-{tasks}-{kind}.out"),
            Setup::Evicting => format!("{side}-evicting-{tasks}-{kind}.out"),
            Setup::Quorum { clients } => {
                format!("{side}-quorum-{clients}x{}-{kind}.out", tasks / clients)
            }
            Setup::Readers { others } => format!("{side}-readers-{others}-{kind}.out"),
        }
    }

    /// Counts one node. The network treats all nodes of a quorum alike.
    fn profile_server(self, program: &Path, kind: Kind, profile: &Profile) -> Outcome {
        let mut server = CountedServer::start(profile, &self.server_arguments());
        let peers = Fleet::with_args(self.nodes() - 1, &self.server_arguments());
        let mut urls = peers.urls();
        urls.push(server.url());

        let arguments = self.child_arguments(kind, urls);
        let mut child = Running::start_program(program.to_owned(), &borrowed(&arguments));
        child.ready();
        // The count includes the expiry of its own counters, but not of those from the warm-up.
        if self.is_quorum() {
            server.wait_for_expiry();
        }

        server.boundary();
        child.go();
        let outcome = Outcome::parse(&child.line());
        if self.is_quorum() {
            server.wait_for_expiry();
        }
        server.boundary();
        outcome
    }

    fn profile_client(self, program: &Path, kind: Kind, profile: &Profile) -> Outcome {
        let fleet = Fleet::with_args(self.nodes(), &self.server_arguments());
        let mut arguments = self.child_arguments(kind, fleet.urls());
        if !self.is_quorum() {
            arguments.push(fleet[0].pid().to_string());
        }

        let excluded = if self.is_quorum() { proxy::FUNCTIONS } else { lockstep::FUNCTIONS };
        let command = profile.command(program, client::BOUNDARY, Some(excluded));
        let mut child = Running::start_with(command, &borrowed(&arguments));
        child.ready();
        child.go();
        Outcome::parse(&child.line())
    }

    fn nodes(self) -> usize {
        if self.is_quorum() { 3 } else { 1 }
    }

    fn server_arguments(self) -> Vec<&'static str> {
        let mut arguments = SERVER_ARGUMENTS.to_vec();
        if self.setup == Setup::Evicting {
            arguments.extend(eviction::SERVER_ARGUMENTS);
        }
        arguments
    }

    fn child_arguments(self, kind: Kind, urls: Vec<String>) -> Vec<String> {
        let mut arguments = match self.setup {
            Setup::Single | Setup::Evicting => vec![client::MODE.to_owned(), kind.to_string()],
            Setup::Quorum { clients } => {
                vec![quorum::MODE.to_owned(), kind.to_string(), clients.to_string()]
            }
            Setup::Readers { others } => {
                vec![readers::MODE.to_owned(), kind.to_string(), others.to_string()]
            }
        };
        arguments.push(self.tasks.to_string());
        arguments.extend(urls);
        arguments
    }
}

fn borrowed(arguments: &[String]) -> Vec<&str> {
    arguments.iter().map(String::as_str).collect()
}
