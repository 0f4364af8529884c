//! Generates `benchmarks.md`, with one table per scenario.

use std::{error::Error, fmt::Write as _, fs, path::Path, time::Duration};

#[cfg(feature = "etcd")]
use crate::etcd;
use crate::{
    book::{Book, Metric, OURS, with_unit},
    contention, deployments, failing,
    locker::Kind,
    machine, measure,
    plan::Plan,
    profile, renewals, shared, uncontended, wide_area,
};

const HEAD: &str = "\
# Benchmarks

<!-- Written by benches/run; change benches/suite/src/report.rs instead. -->

This page compares quorumlock's latency, throughput and resource use with other libraries.
Each figure is a median. A column headed *× name* is quorumlock's result divided by that library's, from the same run.
Ratios are more meaningful than absolute figures, because servers and clients share one machine and use loopback.
All libraries are built with link-time optimization.
";

/// One table of the report.
struct Table {
    scenario: &'static str,
    title: &'static str,
    about: String,
    columns: Vec<Column>,
}

struct Column {
    head: &'static str,
    metric: Metric,
    shows: Shows,
}

enum Shows {
    /// The figure of one subject.
    Of(&'static str),
    /// The ratio of this library's figure to another subject's.
    OursOver(&'static str),
}

pub fn write(book: &Book, plan: Plan, took: Duration, out: &Path) -> Result<(), Box<dyn Error>> {
    let mut text = HEAD.to_owned();
    let minutes = took.as_secs_f64() / 60.0;
    let short = if plan == Plan::Full { "" } else { " (shortened run, indicative only)" };
    writeln!(text, "\n- Machine: {}.", machine::describe())?;
    writeln!(text, "- Versions: {}.", machine::versions().join("; "))?;
    writeln!(text, "- Command: `benches/run`{short}; {minutes:.0} minutes.")?;
    let tables = tables().into_iter();
    #[cfg(feature = "etcd")]
    let tables = tables.chain([on_etcd()]);
    for table in tables {
        if book.of(table.scenario).next().is_some() {
            table.write(book, &mut text)?;
        }
    }
    fs::write(out.join("benchmarks.md"), text)?;
    Ok(())
}

impl Table {
    fn write(&self, book: &Book, text: &mut String) -> Result<(), Box<dyn Error>> {
        let Self { scenario, title, about, columns } = self;
        let rows: Vec<&str> = book.settings(scenario);
        let command = scenario.replace(' ', "-");
        writeln!(text, "\n## {title}\n\n`benches/run {command}`: {about}\n")?;
        let cell = |row: &str, column: &Column| column.cell(book, scenario, row);
        // Omit columns without measurements, for example when etcd is unavailable.
        let is_there = |column: &&Column| rows.iter().any(|row| !cell(row, column).is_empty());
        let columns: Vec<&Column> = columns.iter().filter(is_there).collect();
        let heads: Vec<&str> = columns.iter().map(|column| column.head).collect();
        writeln!(text, "| | {} |\n|{}", heads.join(" | "), "---|".repeat(heads.len() + 1))?;
        for row in rows {
            let cells: Vec<String> = columns.iter().map(|column| cell(row, column)).collect();
            if cells.iter().any(|cell| !cell.is_empty()) {
                writeln!(text, "| {row} | {} |", cells.join(" | "))?;
            }
        }
        Ok(())
    }
}

impl Column {
    fn cell(&self, book: &Book, scenario: &str, row: &str) -> String {
        let figure = |subject| book.get(scenario, row, self.metric.name, subject);
        let number = match self.shows {
            Shows::Of(subject) => figure(subject).map(|figure| figure.spread().median),
            Shows::OursOver(subject) => {
                figure(subject).and_then(|figure| Some(book.ratio(figure)?.median))
            }
        };
        number.map_or(String::new(), |number| with_unit(number, ""))
    }
}

#[expect(clippy::too_many_lines, reason = "a list of table definitions, without logic")]
fn tables() -> [Table; 8] {
    let ours = |head, metric| Column { head, metric, shows: Shows::Of(OURS) };
    let of = |head, metric, kind: Kind| Column { head, metric, shows: Shows::Of(kind.name()) };
    let over = |head, metric, peer| Column { head, metric, shows: Shows::OursOver(peer) };
    let [rslock, distributed, bare] =
        [Kind::Rslock, Kind::Distributed, Kind::Floor].map(Kind::name);
    let pairs = measure::PAIRS;
    let uncontended = Table {
        scenario: uncontended::NAME,
        title: "Uncontended locks",
        about: "each task acquires and releases its own lock, which counts as one *cycle*. \
                Ratios compare throughput. *Bare commands* runs the same two scripts without the \
                lock library. rslock and distributed-lock-redis do not detect data loss on a \
                server."
            .to_owned(),
        columns: vec![
            ours("cycle latency, µs", measure::P50),
            of("fenced, µs", measure::P50, Kind::Fenced),
            ours("cycles/s", pairs),
            over("× rslock", pairs, rslock),
            over("× distributed-lock-redis", pairs, distributed),
            over("× bare commands", pairs, bare),
            over("× etcd", pairs, "etcd"),
        ],
    };
    let p50 = failing::P50_OVER_HEALTHY;
    let failing = Table {
        scenario: failing::NAME,
        title: "Node failures",
        about: "cycle latency relative to five healthy servers, after the failure has been \
                detected. A slow server delays each reply by 20 ms."
            .to_owned(),
        columns: vec![
            ours("quorumlock", p50),
            of("rslock", p50, Kind::Rslock),
            of("distributed-lock-redis", p50, Kind::Distributed),
        ],
    };
    let contention = Table {
        scenario: contention::NAME,
        title: "Contended lock",
        about: "each contender holds one shared lock on five servers for 1 ms, then immediately \
                requests it again. A *round* is the time needed for every contender to hold the \
                lock once."
            .to_owned(),
        columns: vec![
            ours("hand-offs/s", contention::HANDOFFS),
            ours("wait p99, rounds", contention::OVER_FAIR),
            ours("commands per node per hand-off", contention::COMMANDS),
            of("rslock: hand-offs/s", contention::HANDOFFS, Kind::Rslock),
            of("rslock: wait p99, rounds", contention::OVER_FAIR, Kind::Rslock),
        ],
    };
    let shared = Table {
        scenario: shared::NAME,
        title: "Semaphores and read/write locks",
        about: "each task holds its permit or lock for 100 ms, on three servers.".to_owned(),
        columns: vec![
            ours("permits in use, %", shared::UTILIZATION),
            ours("longest wait, ms", shared::LONGEST_WAIT),
            ours("failed acquisitions of other locks", shared::UNRELATED_FAILURES),
        ],
    };
    let renewals = Table {
        scenario: renewals::NAME,
        title: "Renewal and memory",
        about: "the cost of renewing many locks in the background, on five servers.".to_owned(),
        columns: vec![
            ours("client CPU, % of a core", renewals::CLIENT),
            ours("bytes per lock", renewals::MEMORY),
            ours("lost", renewals::LOST),
            ours("bytes per waiter", renewals::WAITER_MEMORY),
            over("CPU × distributed-lock-redis", renewals::CLIENT, distributed),
        ],
    };
    let wide_area = Table {
        scenario: wide_area::NAME,
        title: "Multi-region latency",
        about: format!(
            "a simulation with one server and a share of the clients in each region. Up to \
             ten clients contend for each lock and hold it for 20 ms. Round-trip times are \
             from {}.",
            wide_area::SOURCE
        ),
        columns: vec![
            ours("wait p50, ms", wide_area::WAIT_P50),
            ours("wait p99, ms", wide_area::WAIT_P99),
        ],
    };
    [uncontended, profile(), deployments(), failing, contention, shared, renewals, wide_area]
}

#[cfg(feature = "etcd")]
fn on_etcd() -> Table {
    let column = |head, metric, shows| Column { head, metric, shows };
    Table {
        scenario: etcd::NAME,
        title: "etcd",
        about: "three members, compared with the throughput of etcd's lock service on a reused \
                lease. The contended lock is held for 1 ms."
            .to_owned(),
        columns: vec![
            column("cycle latency, µs", measure::P50, Shows::Of(OURS)),
            column("cycles/s", measure::PAIRS, Shows::Of(OURS)),
            column("× lock service", measure::PAIRS, Shows::OursOver(etcd::SERVICE)),
            column("hand-offs/s", contention::HANDOFFS, Shows::Of(OURS)),
            column(
                "hand-offs × lock service",
                contention::HANDOFFS,
                Shows::OursOver(etcd::SERVICE),
            ),
        ],
    }
}

fn profile() -> Table {
    let column =
        |head, kind: Kind| Column { head, metric: profile::TIME, shows: Shows::Of(kind.name()) };
    let heads = ["quorumlock", "bare commands", "rslock"];
    Table {
        scenario: profile::NAME,
        title: "Client CPU profile",
        about: "CPU time per cycle in µs, with one task and one server. For quorumlock, this \
                includes waking the I/O thread. quorumlock and the bare commands use fred; \
                rslock uses redis-rs."
            .to_owned(),
        columns: heads
            .into_iter()
            .zip(profile::KINDS)
            .map(|(head, kind)| column(head, kind))
            .collect(),
    }
}

fn deployments() -> Table {
    let column = |head, metric, shows| Column { head, metric, shows };
    Table {
        scenario: deployments::NAME,
        title: "Sentinel and Cluster",
        about: "uncontended locks with Sentinel and Cluster, compared with the latency of a \
                standalone server with the same number of replicas. A majority confirms the \
                master after each vote; concurrent tasks share that query."
            .to_owned(),
        columns: vec![
            column("cycle latency, µs", measure::P50, Shows::Of(OURS)),
            column("× standalone", measure::P50, Shows::OursOver(deployments::PLAIN)),
            column("cycles/s", measure::PAIRS, Shows::Of(OURS)),
        ],
    }
}
