//! The membership and quorum rules, without I/O. Servers are identified by their port.

mod scale;

use super::{
    peers::Peers,
    report::{Fields, Report},
};
use crate::backend::redis::transport::host_port::HostPort;
use crate::types::NodeName;

fn at(port: u16) -> HostPort {
    HostPort::new("h", port)
}

fn fields(master: u16, epoch: u64, flags: &str) -> Fields {
    let text = format!(
        "ip=h port={master} config-epoch={epoch} flags={flags} runid=m num-other-sentinels=2"
    );
    let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// A report from one of three sentinels, at ports 1 to 3.
fn sentinel(id: &str, master: u16, epoch: u64) -> Report {
    let report = Report::of_sentinel(id, &fields(master, epoch, "master"), None).unwrap();
    Report { peers: [1, 2, 3].map(at).into(), ..report }
}

/// Node 1 has the lock slot, node 4 is its replica, and node 5 has no slots.
const THREE_SHARDS: &str = "\
    n1 h:1@0 master - 0 0 1 connected 0-9 [10->-n2]\n\
    n2 h:2@0,two master - 0 0 2 connected 10-19\n\
    n3 h:3@0 master - 0 0 3 connected 20\n\
    n4 h:4@0 slave n1 0 0 1 connected\n\
    n5 h:5@0 master - 0 0 0 connected\n";
const ONE_SHARD: &str =
    "n1 h:1@0 master - 0 0 1 connected 0-9\nn4 h:4@0 slave n1 0 0 1 connected\n";

fn promoted(nodes: &str) -> String {
    nodes.replace(" 0-9", "").replace("slave n1 0 0 1 connected", "master - 0 0 7 connected 0-9")
}

fn cluster(nodes: &str, port: u16) -> (u16, Report) {
    let lines = nodes.split_inclusive('\n').map(|line| {
        let own = line.contains(&format!(":{port}@"));
        line.replacen(" master", " myself,master", own.into()).replacen(
            " slave",
            " myself,slave",
            own.into(),
        )
    });
    (port, Report::of_cluster(&lines.collect::<String>(), &[0], &at(port), false).unwrap())
}

/// Runs a round in which only these peers reply, and returns the master's port.
fn round(peers: &mut Peers, replies: impl IntoIterator<Item = (u16, Report)>) -> Option<u16> {
    let round = peers.begin_round();
    for (port, report) in replies {
        peers.record(&at(port), round, Ok(report));
    }
    peers.decide(round, 0).map(|master| master.address.port)
}

fn fail(peers: &mut Peers, port: u16) {
    let round = peers.begin_round();
    peers.record(&at(port), round, Err("refused".to_owned()));
}

fn sentinels() -> Peers {
    let mut peers = seeded_with(vec![at(1)]);
    assert_eq!(round(&mut peers, [(1, sentinel("a", 10, 0)), (2, sentinel("b", 10, 0))]), Some(10));
    peers
}

fn seeded_with(seeds: Vec<HostPort>) -> Peers {
    Peers::new(NodeName::new("node"), seeds, 1, 0)
}

#[test]
fn quorum_needs_fresh_reports_of_one_epoch_from_distinct_peers() {
    let mut peers = sentinels();
    assert_eq!(round(&mut peers, [(1, sentinel("a", 10, 0))]), None);
    assert!(peers.explain(2, 0).contains("SENTINEL RESET"));
    assert_eq!(round(&mut peers, [(1, sentinel("a", 10, 0)), (2, sentinel("a", 10, 0))]), None);
    assert_eq!(round(&mut peers, [(1, sentinel("a", 10, 0)), (2, sentinel("b", 10, 2))]), None);
    assert_eq!(
        round(&mut peers, [(1, Report { quorum: 1, ..sentinel("a", 10, 0) })]),
        None,
        "just reset"
    );
}

#[test]
fn foreign_sentinels_neither_count_nor_introduce_addresses() {
    let mut peers = sentinels();
    let foreign = |id: &str| Report { peers: vec![at(9)], ..sentinel(id, 20, 5) };
    assert_eq!(round(&mut peers, [(2, foreign("x")), (3, foreign("y"))]), None);
    assert!(!peers.contains(&at(9)));
}

#[test]
fn sentinel_joins_by_reporting_the_adopted_master_or_agreeing_with_a_member() {
    let mut peers = sentinels();
    assert_eq!(round(&mut peers, [(2, sentinel("d", 10, 0)), (3, sentinel("e", 10, 0))]), Some(10));
    assert_eq!(round(&mut peers, [(2, sentinel("f", 11, 1)), (3, sentinel("e", 11, 1))]), Some(11));
}

#[test]
fn unlisted_addresses_are_pruned_but_seeds_stay() {
    let mut peers = sentinels();
    fail(&mut peers, 1);
    let moved = |id: &str| Report { peers: vec![at(4)], ..sentinel(id, 10, 0) };
    assert_eq!(round(&mut peers, [(2, moved("b")), (4, moved("c"))]), Some(10));
    assert_eq!([1, 2, 3, 4].map(|port| peers.contains(&at(port))), [true, true, false, true]);
}

#[test]
fn sentinel_report_during_a_failover_needs_the_current_address() {
    let fields = fields(10, 4, "master,o_down,failover_in_progress");
    assert_eq!(Report::of_sentinel("a", &fields, None), None);
    let [old, new] = [10, 11].map(|port| {
        Report::of_sentinel("a", &fields, Some(at(port))).unwrap().shards.remove(0).unwrap()
    });
    assert_eq!((new.master.address, new.master.epoch, new.expected_id), (at(11), 4, None));
    assert_eq!(old.expected_id.as_deref(), Some("m"), "the address may have been reused");
}

#[test]
fn cluster_master_is_adopted_by_other_masters_and_confirmed_with_its_replicas() {
    let mut peers = seeded_with(vec![at(1), at(5)]);
    let from = |port: u16| cluster(THREE_SHARDS, port);
    assert_eq!(round(&mut peers, [1, 2, 4, 5].map(from)), None, "not adopted yet");
    assert_eq!(round(&mut peers, [2, 3].map(from)), Some(1));
    assert_eq!(round(&mut peers, [2, 4].map(from)), Some(1));
    assert_eq!(round(&mut peers, [1, 2].map(from)), None, "the replica is missing");
    assert_eq!(round(&mut peers, [1, 4].map(from)), None, "no other master");
    assert_eq!(round(&mut peers, [from(2), cluster(&promoted(THREE_SHARDS), 4)]), None);
}

#[test]
fn foreign_cluster_nodes_do_not_count() {
    let mut peers = seeded_with(vec![at(1)]);
    assert_eq!(round(&mut peers, [1, 2, 3].map(|port| cluster(THREE_SHARDS, port))), Some(1));
    let foreign = THREE_SHARDS.replace('n', "x");
    assert_eq!(round(&mut peers, [2, 3].map(|port| cluster(&foreign, port))), None);
}

#[test]
fn single_shard_follows_its_promoted_replica_and_never_returns() {
    let mut peers = seeded_with(vec![at(1)]);
    assert_eq!(round(&mut peers, [cluster(ONE_SHARD, 1)]), None, "the replica is awaited");
    fail(&mut peers, 4);
    assert_eq!(round(&mut peers, [cluster(ONE_SHARD, 1)]), Some(1));
    assert_eq!(
        round(&mut peers, [cluster(ONE_SHARD, 1), cluster(&promoted(ONE_SHARD), 4)]),
        Some(4)
    );
    fail(&mut peers, 4);
    assert_eq!(round(&mut peers, [cluster(ONE_SHARD, 1)]), None);
}

#[test]
fn cluster_address_is_the_host_name_with_tls_and_the_queried_host_if_unknown() {
    let nodes = THREE_SHARDS.replace("h:1@0 ", ":1@0 myself,");
    let host = |slot: u16, uses_tls: bool| {
        let report = Report::of_cluster(&nodes, &[slot], &HostPort::new("seed", 1), uses_tls);
        report.map_or_default(|report| report.master(0).unwrap().address.host.clone())
    };
    assert_eq!(
        [host(0, false), host(10, false), host(10, true), host(21, true)],
        ["seed", "h", "two", ""]
    );
}

#[test]
fn only_members_add_a_fallback_address_and_never_to_a_seed() {
    let mut peers = seeded_with(vec![at(1)]);
    round(&mut peers, [cluster(THREE_SHARDS, 1)]);
    let foreign = THREE_SHARDS.replace("n3 h:3@0", "x3 h:3@0,foreign");
    round(&mut peers, [cluster(&foreign, 3)]);
    fail(&mut peers, 1);
    assert_eq!(peers.addresses(&at(2)), [at(2), HostPort::new("two", 2)]);
    assert_eq!(peers.addresses(&at(3)), [at(3)]);

    let mut peers = seeded_with(vec![at(2)]);
    round(&mut peers, [cluster(THREE_SHARDS, 2)]);
    assert_eq!(peers.addresses(&at(2)), [at(2)]);
}

#[test]
fn moved_single_shard_master_is_reached_where_it_replies() {
    let mut peers = seeded_with(vec![at(9)]);
    let (_, stale) = cluster(ONE_SHARD, 1);
    round(&mut peers, [(9, stale.clone()), cluster(ONE_SHARD, 4)]);
    let master = peers.with_working_address(0, stale.master(0).unwrap().clone());
    assert_eq!((&master.address, &master), (&at(9), stale.master(0).unwrap()));
}

#[test]
fn listed_peer_is_queried_before_a_quorum_needs_it() {
    let mut peers = sentinels();
    let round = peers.begin_round();
    assert!(peers.dispatch(round, 0, &[], tokio::time::Instant::now()).contains(&(at(3), round)));

    let mut peers = seeded_with(vec![at(1)]);
    let round = peers.begin_round();
    peers.record(&at(1), round, Ok(cluster(THREE_SHARDS, 1).1));
    assert!(peers.dispatch(round, 0, &[], tokio::time::Instant::now()).contains(&(at(3), round)));
}

#[test]
fn late_replies_do_not_confirm_a_later_round() {
    let mut peers = sentinels();
    let (earlier, later) = (peers.begin_round(), peers.begin_round());
    peers.record(&at(1), earlier, Ok(sentinel("a", 10, 0)));
    peers.record(&at(2), earlier, Ok(sentinel("b", 10, 0)));
    assert!(peers.decide(earlier, 0).is_some() && peers.decide(later, 0).is_none());
}

/// Runs a round in which only these peers reply, and returns the port at which fenced calls start.
fn entry(peers: &mut Peers, replies: impl IntoIterator<Item = (u16, Report)>) -> Option<u16> {
    let round = peers.begin_round();
    for (port, report) in replies {
        peers.record(&at(port), round, Ok(report));
    }
    peers.cluster_view(round).map(|view| view.sender.port)
}

#[test]
fn fenced_calls_start_at_a_node_that_has_just_replied_and_reaches_a_majority() {
    let cut_off = THREE_SHARDS
        .replace("two master", "two master,fail?")
        .replace("h:3@0 master", "h:3@0 master,fail");
    let mut peers = seeded_with(vec![at(1)]);
    assert_eq!(entry(&mut peers, [cluster(&cut_off, 1)]), None);
    assert_eq!(entry(&mut peers, [cluster(&cut_off, 1), cluster(THREE_SHARDS, 2)]), Some(2));
    assert_eq!(entry(&mut peers, []), None);

    fail(&mut peers, 1);
    assert_eq!(entry(&mut peers, [cluster(THREE_SHARDS, 3)]), Some(3));
}

#[test]
fn fenced_calls_avoid_a_foreign_cluster_at_one_of_three_seeds() {
    let foreign = || cluster("x1 h:1@0 master - 0 0 1 connected 0-9\n", 1);
    let mut peers = seeded_with([1, 2, 3].map(at).into());
    assert_eq!(entry(&mut peers, [foreign()]), None);
    assert_eq!(entry(&mut peers, [foreign(), cluster(THREE_SHARDS, 2)]), None);
    assert_eq!(entry(&mut peers, [foreign(), cluster(THREE_SHARDS, 3)]), Some(3));
    assert_eq!(entry(&mut peers, [foreign()]), None);
}

#[test]
fn redirection_to_either_address_of_a_node_tries_both() {
    let mut peers = seeded_with(vec![at(1)]);
    let round = peers.begin_round();
    peers.record(&at(1), round, Ok(cluster(THREE_SHARDS, 1).1));
    let view = peers.cluster_view(round).unwrap();

    let both = [at(2), HostPort::new("two", 2)];
    for address in &both {
        assert_eq!(view.addresses(address), both);
    }
    assert_eq!(view.addresses(&at(3)), [at(3)]);
}
