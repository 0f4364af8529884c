//! Mixed failovers and pod replacements under load.
//!
//! By default each event runs once. `FAILOVERS=n` runs n events with Sentinel's default gossip periods,
//! and requires every client to recover within the TTL plus 5 s of the promotion:
//!
//! ```text
//! FAILOVERS=100 cargo test --all-features --test failover soak -- --nocapture
//! ```
//!
//! `EVENT=isolated` runs only the events whose names match. A slow recovery prints a timeline.
#![expect(clippy::print_stdout, reason = "a long run reports its progress")]

use std::{env, thread, time::Duration};

use quorumlock::Locker;
use tokio::time::Instant;

use crate::{
    client::LIMIT,
    load::Load,
    support::{
        Conn, Server,
        deployment::{Cluster, Deployment, Sentinels, is_master, wait_for},
    },
    timeline::Timeline,
};

const TTL: Duration = Duration::from_secs(2);
const MAX_RECOVERY: Duration = TTL.saturating_add(Duration::from_secs(5));
const CLIENTS: usize = 5;

/// A name, and a function of the deployment and the number of completed passes.
type Event<D> = (&'static str, fn(&D, usize) -> Change);

struct Change {
    /// When the new master or the replaced pod became reachable. Recovery is measured from here.
    reachable: Instant,
    /// When a majority reported the change. Only later grants prove that a client has recovered.
    agreed: Instant,
}

impl Change {
    fn now() -> Self {
        Self { reachable: Instant::now(), agreed: Instant::now() }
    }
}

fn requested_events() -> Option<usize> {
    env::var("FAILOVERS").ok().map(|count| count.parse().expect("FAILOVERS is a number"))
}

/// Applies `fail` to the master, waits for a promotion, and calls `restore` with the old master's index.
fn fail_over<T>(
    deployment: &impl Deployment,
    fail: impl FnOnce(&Server) -> T,
    restore: impl FnOnce(usize, T),
) -> Change {
    let servers = deployment.servers();
    let old = deployment.agreed_master();
    let replicas = deployment.replicas();
    let fault = fail(&servers[old]);
    wait_for("a promotion", || replicas.iter().any(|index| is_master(&servers[*index])));
    let reachable = Instant::now();
    wait_for("a majority for the new master", || deployment.master().is_some_and(|new| new != old));
    let agreed = Instant::now();
    restore(old, fault);
    Change { reachable, agreed }
}

/// Disconnects the replicas, so that they may miss the master's last writes.
fn with_replication_lag(master: &Server) -> &Server {
    master.command(&["CLIENT", "KILL", "TYPE", "replica"]);
    thread::sleep(Duration::from_millis(50));
    master
}

fn kill_master(deployment: &impl Deployment, _pass: usize) -> Change {
    fail_over(
        deployment,
        |master| with_replication_lag(master).kill(),
        |old, ()| deployment.servers()[old].restart(),
    )
}

fn freeze_master(deployment: &impl Deployment, _pass: usize) -> Change {
    fail_over(
        deployment,
        |master| with_replication_lag(master).freeze(),
        |old, ()| deployment.servers()[old].thaw(),
    )
}

fn move_master(deployment: &impl Deployment, _pass: usize) -> Change {
    fail_over(deployment, Server::kill, |old, ()| deployment.relocate(old))
}

fn switch_master(deployment: &impl Deployment, _pass: usize) -> Change {
    fail_over(deployment, |_| deployment.switch_by_hand(), |_, ()| ())
}

fn move_replica(deployment: &impl Deployment, _pass: usize) -> Change {
    deployment.relocate(deployment.replicas()[0]);
    Change::now()
}

/// Rejects new connections, and closes all but one lock client's and the returned one.
fn isolate(master: &Server) -> Conn {
    let mut admin = Conn::open(&master.addr(), LIMIT).unwrap();
    let connections = |admin: &mut Conn, command: &str| -> Vec<String> {
        let list = admin.command(&["CLIENT", "LIST"]).unwrap().into_text().unwrap();
        let lines = list.lines().filter(|line| line.contains(command));
        lines.map(|line| line.split(['=', ' ']).nth(1).unwrap().to_owned()).collect()
    };
    // The list shows only each connection's latest command.
    let mut kept = None;
    wait_for("a lock client", || {
        kept = connections(&mut admin, "cmd=eval").into_iter().next();
        kept.is_some()
    });
    admin.command(&["CONFIG", "SET", "requirepass", "x"]).unwrap();
    for id in connections(&mut admin, "").iter().filter(|id| Some(*id) != kept.as_ref()) {
        admin.command(&["CLIENT", "KILL", "ID", id, "SKIPME", "yes"]).unwrap();
    }
    admin
}

fn isolate_master(deployment: &Sentinels, _pass: usize) -> Change {
    fail_over(deployment, isolate, |_, mut admin| {
        // Both masters must be able to grant locks for a while, so outlast the quarantine.
        thread::sleep(TTL * 3 / 2);
        admin.command(&["CONFIG", "SET", "requirepass", ""]).unwrap();
    })
}

fn move_sentinel(deployment: &Sentinels, pass: usize) -> Change {
    deployment.relocate_sentinel(pass % 3);
    Change::now()
}

fn replace_sentinel(deployment: &Sentinels, pass: usize) -> Change {
    let change = Change::now();
    deployment.replace_sentinel((pass + 1) % 3);
    deployment.reset();
    change
}

fn move_unrelated_node(cluster: &Cluster, pass: usize) -> Change {
    // Servers 0 and 3 are the lock shard.
    cluster.relocate([1, 5, 2, 4][pass % 4]);
    Change::now()
}

async fn survives<D: Deployment>(kind: &str, deployment: &D, events: &[Event<D>]) {
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(
            Locker::builder().single_node(deployment.url()).ttl(TTL).connect().await.unwrap(),
        );
    }
    let timeline = Timeline::of(&clients);
    let mut load = Load::start(clients).await;
    let filter = env::var("EVENT").unwrap_or_default();
    let events: Vec<&Event<D>> = events.iter().filter(|event| event.0.contains(&filter)).collect();
    let count = requested_events().unwrap_or(events.len());
    let mut worst = (Duration::ZERO, "none");
    for (index, (name, event)) in events.iter().cycle().take(count).enumerate() {
        timeline.take();
        let change = event(deployment, index / events.len());
        let recovery = load.all_acquire_after(change.agreed).await - change.reachable;
        deployment.settle();
        // The old master's return or a SENTINEL RESET could interrupt the clients again.
        let settled = Instant::now();
        let recovery = recovery.max(load.all_acquire_after(settled).await - settled);
        println!(
            "{kind} {}/{count}, {name}: all clients recovered in {recovery:.2?}, the peers agreed after {:.2?}",
            index + 1,
            change.agreed - change.reachable
        );
        if recovery > MAX_RECOVERY.saturating_sub(TTL) {
            println!("{}\n{}", timeline.take(), deployment.logs());
        }
        worst = worst.max((recovery, name));
    }
    println!("{kind}: worst recovery in {count} events: {:.2?} ({})", worst.0, worst.1);
    if requested_events().is_some() {
        assert!(worst.0 <= MAX_RECOVERY, "{worst:?} exceeds {MAX_RECOVERY:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinel_clients_recover_from_failovers_and_replacements_without_overlap() {
    let deployment: Sentinels =
        if requested_events().is_some() { Sentinels::start() } else { Sentinels::fast() };
    let events: [Event<Sentinels>; 8] = [
        ("master killed", kill_master),
        ("sentinel moved", move_sentinel),
        ("master frozen", freeze_master),
        ("replica moved", move_replica),
        ("master isolated", isolate_master),
        ("sentinel replaced", replace_sentinel),
        ("master moved", move_master),
        ("manual failover", switch_master),
    ];
    survives("Sentinel", &deployment, &events).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_clients_recover_from_failovers_and_replacements_without_overlap() {
    let events: [Event<Cluster>; 6] = [
        ("master frozen", freeze_master),
        ("unrelated node moved", move_unrelated_node),
        ("master killed", kill_master),
        ("replica moved", move_replica),
        ("manual failover", switch_master),
        ("master moved", move_master),
    ];
    survives("Cluster", &Cluster::start(), &events).await;
}
