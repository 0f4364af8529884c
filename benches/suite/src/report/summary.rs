//! The report's conclusions, computed from the results.

use crate::{
    concurrent_sql::UPDATE,
    contention::{self, ACQUISITIONS, WAIT_P99},
    dataset::{Dataset, ETCD_SERVICE, Metric, OURS, with_unit},
    failing, latency,
    locker::Kind,
    measure::{P50, PAIRS, SERVER_CPU},
    postgres, stores, timeline,
    uncontended::{self, LOADS, setting},
    zones, zones_load,
};

const RSLOCK: &str = Kind::Rslock.name();

pub fn network(data: &Dataset) -> Option<String> {
    let ms = |row: &str, kind: Kind| {
        Some(with_unit(data.median(zones::NAME, row, P50, kind.name())? / 1e3, "ms"))
    };
    let mut text = format!(
        "With a 1 ms round trip to one node, `run` takes {} and rslock {}. Both wait for the \
         acquisition and for the release.",
        ms(zones::SINGLE, Kind::Ours)?,
        ms(zones::SINGLE, Kind::Rslock)?,
    );
    text.extend(ms(zones::SINGLE, Kind::Dropped).map(|time| {
        format!(
            " With [`release_in_background`](guide.md#latency-sensitive-handlers), `run` takes \
             {time}."
        )
    }));
    let quorum = || {
        Some(format!(
            "\n\nOn three nodes at 1 ms, `run` takes {} and rslock {}. quorumlock waits for the \
             nearest majority and rslock for every node, so with nodes at 1, 2 and 4 ms they take \
             {} and {}. These figures are for one client; concurrent clients of a quorum can need \
             a [second round](#second-round-of-fenced-acquisitions).",
            ms(zones::EVEN, Kind::Ours)?,
            ms(zones::EVEN, Kind::Rslock)?,
            ms(zones::QUORUM, Kind::Ours)?,
            ms(zones::QUORUM, Kind::Rslock)?,
        ))
    };
    text.extend(quorum());
    Some(text)
}

pub fn network_throughput(data: &Dataset) -> Option<String> {
    let rate = |row: &str| {
        let ratio = data.relative(zones_load::NAME, row, PAIRS, OURS, RSLOCK)?;
        let rate = with_unit(data.median(zones_load::NAME, row, PAIRS, OURS)?, "");
        Some(format!("{rate} pairs per second, or {ratio} times rslock's rate"))
    };
    let mut text = format!(
        "With {} concurrent tasks and one node at 1 ms, `run` completes {}.",
        zones_load::TASKS,
        rate(zones_load::SINGLE)?,
    );
    text.extend(
        rate(zones_load::QUORUM).map(|rate| format!(" On three nodes, it completes {rate}.")),
    );
    Some(text)
}

pub fn network_contention(data: &Dataset) -> Option<String> {
    let (scenario, row) = (zones_load::NAME, zones_load::CONTENDED);
    let wait =
        |subject| Some(with_unit(data.median(scenario, row, WAIT_P99, subject)?, WAIT_P99.unit));
    Some(format!(
        "When {} clients contend for one lock at 1 ms and each holds it for {} ms, quorumlock \
         acquires it at {} times rslock's rate. A release hands the lock to the next waiter, \
         whereas rslock's waiters retry after a random delay. The 99th percentile of the wait is \
         {} with quorumlock and {} with rslock.",
        zones_load::CONTENDERS,
        contention::HOLD.as_millis(),
        data.relative(scenario, row, ACQUISITIONS, OURS, RSLOCK)?,
        wait(OURS)?,
        wait(RSLOCK)?,
    ))
}

pub fn loopback(data: &Dataset) -> Option<String> {
    let [one, three, five] = latency::NODES.map(|nodes| {
        Some(with_unit(data.median(latency::NAME, &setting(nodes, 1), P50, OURS)?, P50.unit))
    });
    Some(format!(
        "Without network delay, a pair measures CPU time. `run` takes {} on one Redis node, {} on \
         three and {} on five, which all compete for the same cores. quorumlock runs a script that \
         also issues a fencing token where rslock sends a plain `SET`, passes each request to its \
         I/O thread, and registers each lock for renewal. It batches the requests of concurrent \
         tasks.",
        one?, three?, five?,
    ))
}

pub fn floor(data: &Dataset) -> Option<String> {
    let load = LOADS[0];
    let ratio =
        |kind: Kind| data.relative(uncontended::NAME, &load.setting(), PAIRS, kind.name(), RSLOCK);
    Some(format!(
        "With {} tasks on one node, `run` reaches {} times rslock's rate, and the floor {}.",
        load.tasks,
        ratio(Kind::Ours)?,
        ratio(Kind::Floor)?,
    ))
}

pub fn availability(data: &Dataset) -> Option<String> {
    let [quorum, single, peer_quorum, peer_single] = timeline::CELLS.map(|(kind, _, row)| {
        Some(data.get(timeline::NAME, row, timeline::GAP.name, kind.name())?.text())
    });
    Some(format!(
        "A quorum stays available while a minority of its nodes is down. In the `timeline` \
         scenario, a client with default settings calls `run` every 10 ms while one node is \
         killed and restarts empty {} s later. The longest gap between acquisitions is {} with \
         three nodes and {} with one, because a node that lost its data is \
         [quarantined](guarantees.md#data-loss-and-quarantine) until its locks have expired. \
         rslock's gaps are {} and {}. It has no quarantine, so a restarted node can grant a lock \
         that is still held.",
        timeline::RESTART.saturating_sub(timeline::KILL).as_secs(),
        quorum?,
        single?,
        peer_quorum?,
        peer_single?,
    ))
}

pub fn frozen_node(data: &Dataset) -> Option<String> {
    let ms = |kind: Kind| {
        Some(with_unit(
            data.median(failing::NAME, "one of five frozen", P50, kind.name())? / 1e3,
            "ms",
        ))
    };
    Some(format!(
        "With one of five nodes frozen, a pair takes {} with quorumlock and {} with rslock.",
        ms(Kind::Ours)?,
        ms(Kind::Rslock)?
    ))
}

/// Compares one or two typical workloads of each scenario with the closest alternative.
pub fn comparison(data: &Dataset) -> Option<String> {
    let mut lines = Vec::new();
    let mut add = |workload: &str, scenario: &str, row: &str, metric: Metric, peer: &str| {
        let Some(ratio) = data.relative(scenario, row, metric, OURS, peer) else { return };
        let is_rate = [PAIRS, ACQUISITIONS].contains(&metric);
        let result = match (ratio.is_tie(), (ratio.median > 1.0) == is_rate) {
            (true, _) => "Tie",
            (false, true) => "Better",
            (false, false) => "Worse",
        };
        lines
            .push(format!("| {workload}: {row} | {} | {peer} | {ratio} | {result} |", metric.name));
    };
    for row in [zones::SINGLE, zones::QUORUM] {
        add("Network", zones::NAME, row, PAIRS, RSLOCK);
    }
    for (row, metric) in [
        (zones_load::SINGLE, PAIRS),
        (zones_load::QUORUM, PAIRS),
        (zones_load::CONTENDED, ACQUISITIONS),
        (zones_load::CONTENDED, WAIT_P99),
    ] {
        add("Network", zones_load::NAME, row, metric, RSLOCK);
    }
    add("Loopback", latency::NAME, &setting(1, 1), PAIRS, RSLOCK);
    for (load, metric) in [(LOADS[1], PAIRS), (LOADS[4], PAIRS), (LOADS[4], SERVER_CPU)] {
        add("Loopback", uncontended::NAME, &load.setting(), metric, RSLOCK);
    }
    for metric in [ACQUISITIONS, WAIT_P99] {
        add("One contended lock", contention::NAME, &contention::setting(10, 1), metric, RSLOCK);
    }
    add("PostgreSQL", postgres::NAME, postgres::UNCONTENDED, PAIRS, UPDATE);
    add("PostgreSQL", postgres::NAME, postgres::CONCURRENT, PAIRS, UPDATE);
    add("Store", stores::NAME, stores::MYSQL_CONCURRENT, PAIRS, UPDATE);
    add("etcd", "etcd", "64 tasks", PAIRS, ETCD_SERVICE);
    (!lines.is_empty()).then(|| {
        format!(
            "Each ratio is quorumlock's result divided by the alternative's. \
             [Results by scenario](#results-by-scenario) has the other workloads.\n\n\
             | Workload | Measurement | Alternative | Ratio | Result |\n|---|---|---|--:|---|\n{}",
            lines.join("\n")
        )
    })
}
