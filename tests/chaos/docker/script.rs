//! The faults, which are aimed at a lock that one client holds and the others keep requesting.
//!
//! Random kills rarely endanger a lock: it must vanish from a majority, and a rival must request it
//! before the holder's next renewal. Each round therefore cuts off the holder first.

use std::time::Duration;

use quorumlock::conformance::chaos::{
    ClientId,
    Effect::{LostRecords, Quarantine, Stall},
    Injected, Stage,
};
use tokio::time::{Instant, sleep};

use crate::{
    bank::{self, TRAP, TRAPPED},
    quorum::{CLIENTS, NODES, Quorum},
    redlock,
    support::Reply,
};

/// Reads the lock of `Recipe::TryAcquire`, whose value includes the holder's identity.
const READ_THE_LOCK: &str = "GET quorumlock:lock:held";

/// Enough for a client to reconnect and to request the lock several times.
const STEP: Duration = Duration::from_secs(3);

const LEDGERS: [&str; 2] = [bank::LEDGER, redlock::LEDGER];

const QUORUM: usize = NODES / 2 + 1;

pub(crate) async fn run(quorum: &Quorum, stage: &Stage<'_>, ttl: Duration) {
    let script = Script { quorum, stage, started: Instant::now() };
    let mut round = Duration::ZERO;

    // Ends after the round that comes closest to the planned length.
    while script.started.elapsed() + round / 2 < stage.duration {
        let began = Instant::now();
        script.fail_a_minority(ttl).await;
        script.split_the_clients().await;
        script.freeze_a_holder_before_its_write(ttl).await;
        script.kill_a_majority_behind_a_partition(ttl).await;
        round = began.elapsed();
    }
    script.print("the faults have ended; waiting for every lock to work again");
}

struct Script<'a> {
    quorum: &'a Quorum,
    stage: &'a Stage<'a>,
    started: Instant,
}

impl<'a> Script<'a> {
    /// The other three nodes must keep granting locks.
    async fn fail_a_minority(&self, ttl: Duration) {
        let (_, nodes) = self.aim().await;
        self.kill(&nodes[..1]);
        self.pause(nodes[1]).await;
        self.kill(&nodes[1..2]);
        sleep(ttl + STEP).await;
    }

    /// The holder and its rivals each reach a quorum, and only one node belongs to both.
    async fn split_the_clients(&self) {
        let (holder, nodes) = self.aim().await;
        let mut faults = Vec::new();
        for client in clients() {
            let hidden = if client == holder { &nodes[QUORUM..] } else { &nodes[..QUORUM - 1] };
            faults.push(self.partition(client, hidden));
        }

        sleep(STEP).await;
        self.heal(faults);
        sleep(STEP / 3).await;
    }

    /// No lock can stop this holder's write, which comes after its lock has expired. Only a fence can.
    async fn freeze_a_holder_before_its_write(&self, ttl: Duration) {
        let bank = &self.quorum.bank;
        let mut stage = self.stage.named("frozen holder");
        stage.victim = stage.dice.pick(&clients());

        // The client stops after its next read of each ledger.
        bank.run(&format!("SET {TRAP} {}", stage.victim));
        let is_trapped = |ledger: &str| {
            bank.try_run(&format!("SISMEMBER {TRAPPED} {ledger}")) == Some(Reply::Int(1))
        };
        // Another client may hold a ledger's lock for one and a half TTLs first.
        poll(ttl * 2, || LEDGERS.into_iter().all(is_trapped)).await;
        let ledgers: Vec<_> = LEDGERS.into_iter().filter(|ledger| is_trapped(ledger)).collect();
        self.print(&format!(
            "client {} is frozen between its read and its write, holding the ledger lock of: {}",
            stage.victim,
            ledgers.join(", ")
        ));

        let first_account = |ledger: &str| bank.try_run(&format!("GET {ledger}:account:0"));
        let before: Vec<_> =
            ledgers.iter().map(|ledger| (*ledger, first_account(ledger))).collect();
        let wait_for_other_holders = async {
            bank.run(&format!("DEL {TRAP} {TRAPPED}"));
            poll(ttl * 2, || before.iter().all(|(ledger, old)| first_account(ledger) != *old))
                .await;
            sleep(STEP / 3).await;
        };
        stage.pause_victim(wait_for_other_holders).await;
        self.print("  thaw the client, which now writes");
        sleep(STEP).await;
    }

    /// The rivals find the lock free on a quorum while it is valid. Only the quarantine stops them.
    async fn kill_a_majority_behind_a_partition(&self, ttl: Duration) {
        let (holder, nodes) = self.aim().await;

        // The holder renews on a bare quorum until the last kill, so slow restarts do not end its lock.
        let mut faults = Vec::new();
        for victims in [&nodes[..QUORUM - 1], &nodes[QUORUM - 1..QUORUM]] {
            faults.push(self.partition(holder, victims));
            self.kill(victims);
        }

        sleep(STEP).await;
        self.heal(faults);
        sleep(ttl).await;
    }

    /// Returns the holder of the contended lock, and all nodes, starting with those that store it.
    /// If the lock stays free, the choice is random, and the checker decides whether that is a fault.
    async fn aim(&self) -> (ClientId, Vec<usize>) {
        let mut nodes: Vec<_> = (0..NODES).collect();
        nodes.rotate_left(self.stage.dice.below(NODES));

        let deadline = Instant::now() + STEP;
        while Instant::now() < deadline {
            let values = self.quorum.nodes.each_ref().map(|node| node.try_run(READ_THE_LOCK));
            for client in clients() {
                let identity = format!("client-{client}");
                let (storing, others): (Vec<usize>, Vec<usize>) = nodes.iter().partition(|node| {
                    matches!(&values[**node], Some(Reply::Text(value)) if value.contains(&identity))
                });
                if storing.len() >= QUORUM {
                    self.print(&format!("client {client} holds the lock on {}", list(&storing)));
                    return (client, [storing, others].concat());
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
        (self.stage.dice.pick(&clients()), nodes)
    }

    fn kill(&self, nodes: &[usize]) {
        self.print(&format!("  kill {}, and restart without data", list(nodes)));
        let _fault = self.stage.named("crash").begin(nodes, &[Stall, Quarantine, LostRecords]);

        std::thread::scope(|scope| {
            for node in nodes.iter().map(|node| &self.quorum.nodes[*node]) {
                scope.spawn(|| {
                    node.kill();
                    node.start_again();
                });
            }
        });
    }

    async fn pause(&self, node: usize) {
        self.print(&format!("  pause node {node} for {STEP:?}"));
        let _fault = self.stage.named("pause").begin(&[node], &[Stall]);
        self.quorum.nodes[node].freeze();
        sleep(STEP).await;
        self.quorum.nodes[node].thaw();
    }

    fn partition(&self, client: ClientId, nodes: &[usize]) -> Injected<'a> {
        self.print(&format!("  partition client {client} from {}", list(nodes)));
        let mut stage = self.stage.named("partition");
        stage.victim = client;
        let fault = stage.begin_for_victim(nodes, &[Stall]);

        for node in nodes {
            self.quorum.link(client, *node).hold();
        }
        fault
    }

    fn heal(&self, partitions: Vec<Injected<'_>>) {
        self.print("  heal the network");
        for client in clients() {
            for node in 0..NODES {
                self.quorum.link(client, node).pass();
            }
        }
        drop(partitions);
    }

    fn print(&self, text: &str) {
        println!("{:5.1} s  {text}", self.started.elapsed().as_secs_f64());
    }
}

/// Waits until the condition holds, or for `limit`.
async fn poll(limit: Duration, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + limit;
    while !is_done() && Instant::now() < deadline {
        sleep(Duration::from_millis(50)).await;
    }
}

fn clients() -> Vec<ClientId> {
    (1..).take(CLIENTS).collect()
}

fn list(nodes: &[usize]) -> String {
    let mut numbers: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    numbers.sort();
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, numbers.join(", "))
}
