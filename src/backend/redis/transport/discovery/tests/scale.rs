//! The queries on a large Cluster, and the rounds that shards share.

use std::{collections::BTreeSet, fmt::Write, time::Duration};

use tokio::time::Instant;

use super::{
    super::{
        peers::{REFRESH, Scope},
        recent::{RecentRounds, RoundStart},
        report::Master,
    },
    *,
};
use crate::runtime::Moment;

/// Master `n` has port `n` and slot `n`, and its replica's port is higher by this.
const REPLICA: u16 = 100;

struct Client {
    peers: Peers,
    masters: u16,
    slots: Vec<u16>,
    now: Instant,
}

impl Client {
    /// Returns a client that has discovered all nodes and adopted the master of each slot.
    fn new(masters: u16, slots: &[u16], salt: u128) -> Self {
        let peers = Peers::new(NodeName::new("node"), vec![at(1)], slots.len(), salt);
        let mut client = Self { peers, masters, slots: slots.to_vec(), now: Instant::now() };
        client.query(Scope::All);
        let (round, _) = client.query(Scope::All);
        for shard in 0..slots.len() {
            client.peers.decide(round, shard).unwrap();
        }
        client
    }

    fn report(&self, sender: u16) -> Report {
        let mut nodes = String::new();
        for n in 1..=self.masters {
            let r = n.saturating_add(REPLICA);
            writeln!(nodes, "n{n} h:{n}@0 master - 0 0 {n} connected {n}").unwrap();
            writeln!(nodes, "n{r} h:{r}@0 slave n{n} 0 0 {n} connected").unwrap();
        }
        let nodes = nodes.replace(&format!(":{sender}@0 "), &format!(":{sender}@0 myself,"));
        Report::of_cluster(&nodes, &self.slots, &at(sender), false).unwrap()
    }

    fn master(&self, shard: usize) -> Master {
        self.report(1).master(shard).unwrap().clone()
    }

    /// Runs a round of shard 0, and returns its number and the ports that it queried.
    fn query(&mut self, scope: Scope) -> (u64, BTreeSet<u16>) {
        let round = self.peers.begin_round();
        let pending = self.peers.pending(round, 0, scope);
        let requests = self.peers.dispatch(round, 0, &pending, self.now);
        let ports: BTreeSet<_> = requests.iter().map(|(address, _)| address.port).collect();
        self.reply(round, ports.iter().copied());
        (round, ports)
    }

    fn reply(&mut self, round: u64, ports: impl IntoIterator<Item = u16>) {
        for port in ports {
            self.peers.record(&at(port), round, Ok(self.report(port)));
        }
    }
}

#[test]
fn each_client_keeps_its_own_random_quorum() {
    let mut used = BTreeSet::new();
    for salt in 0..8 {
        let mut client = Client::new(10, &[1], salt);
        let (round, quorum) = client.query(Scope::Minimal);
        assert_eq!(quorum.len(), 5);
        assert!(client.peers.decide(round, 0).is_some());
        assert_eq!(client.query(Scope::Minimal).1, quorum);
        used.extend(quorum);
    }
    assert!(used.len() > 7 && !used.contains(&1), "{used:?}");
}

#[test]
fn refresh_covers_the_replica_and_two_other_nodes_in_turn() {
    let mut client = Client::new(12, &[1], 0);
    let (_, quorum) = client.query(Scope::Minimal);

    let mut refreshed = BTreeSet::new();
    for _ in 0..3 {
        client.now += Duration::from_mins(1);
        let (_, queried) = client.query(Scope::Minimal);
        client.now += REFRESH;
        assert_eq!(client.query(Scope::Minimal).1, queried, "no new connections within a minute");
        let extra = &queried - &quorum;
        assert!(extra.len() == 3 && extra.contains(&(REPLICA + 1)), "{extra:?}");
        refreshed.extend(extra);

        let in_use = (1..2 * REPLICA).filter(|port| client.peers.is_in_use(&at(*port)));
        assert_eq!(in_use.collect::<BTreeSet<_>>(), queried);
    }
    assert_eq!(refreshed.len(), 7, "the replica, and the six masters outside the quorum");
}

#[test]
fn refresh_starts_with_a_node_that_has_failed() {
    let mut client = Client::new(12, &[1], 0);
    let round = client.peers.begin_round();
    client.peers.record(&at(12), round, Err("down".to_owned()));
    client.now += REFRESH;
    assert!(client.query(Scope::Minimal).1.contains(&12));
}

#[test]
fn connections_stay_open_while_rounds_are_often_slow() {
    let mut client = Client::new(12, &[1], 0);
    let mut keeps_all = |is_slow, pause| {
        if is_slow {
            let (round, _) = client.query(Scope::All);
            client.peers.mark_slow(round);
        }
        client.now += pause;
        client.query(Scope::Minimal);
        (2..=12).all(|port| client.peers.is_in_use(&at(port)))
    };
    assert!(!keeps_all(false, REFRESH) && !keeps_all(true, REFRESH));
    assert!(keeps_all(true, REFRESH));
    assert!(!keeps_all(false, Duration::from_mins(1)));
}

#[test]
fn one_round_confirms_every_shard() {
    let mut client = Client::new(5, &[1, 2, 3, 4, 5], 0);
    let (round, queried) = client.query(Scope::Minimal);
    assert_eq!(queried.len(), 4);
    assert!((0..5).all(|shard| client.peers.has_confirmed(round, shard, &client.master(shard))));
}

#[test]
fn master_never_confirms_its_own_shard() {
    let mut client = Client::new(3, &[1, 2, 3], 0);
    let round = client.peers.begin_round();
    client.reply(round, [2, 3]);
    let is_confirmed = |shard| client.peers.has_confirmed(round, shard, &client.master(shard));
    assert_eq!([0, 1, 2].map(is_confirmed), [true, false, false]);

    let mut alone = Client::new(1, &[1, 1], 0);
    let (round, _) = alone.query(Scope::All);
    assert!(!alone.peers.has_confirmed(round, 1, &alone.master(1)));
}

#[test]
fn shard_without_a_master_leaves_the_others_confirmed() {
    let mut client = Client::new(3, &[1, 2], 0);
    client.slots = vec![1, 99];
    let (round, _) = client.query(Scope::All);
    assert!(client.peers.decide(round, 0).is_some() && client.peers.decide(round, 1).is_none());
    assert!(client.peers.explain(round, 1).contains("lists no master"));
}

#[test]
fn round_is_reused_only_for_the_confirmed_master_and_until_a_failure() {
    let mut client = Client::new(3, &[1, 2], 0);
    let mut recent = RecentRounds::default();
    let master = client.master(1);
    let start =
        |number| RoundStart { number, at: Moment::ORIGIN.plus(Duration::from_secs(number)) };
    assert_eq!(recent.confirming(&client.peers, 1, &master), None);

    let first = start(client.query(Scope::Minimal).0);
    recent.succeeded(first);
    assert_eq!(recent.confirming(&client.peers, 1, &master), Some(first.at));
    assert_eq!(recent.confirming(&client.peers, 1, &Master { epoch: 9, ..master.clone() }), None);

    // This round has a quorum only for shard 0.
    let second = start(client.peers.begin_round());
    client.reply(second.number, [2, 3]);
    recent.succeeded(second);
    assert_eq!(recent.confirming(&client.peers, 1, &master), Some(first.at));

    client.reply(second.number, [1]);
    recent.failed(1, second.number);
    assert_eq!(recent.confirming(&client.peers, 1, &master), None);
    assert_eq!(recent.confirming(&client.peers, 0, &client.master(0)), Some(second.at));
}
