//! `benchmarks.md`, from what was measured: one small table for each scenario.

use std::{error::Error, fmt::Write as _, fs, path::Path, time::Duration};

#[cfg(feature = "etcd")]
use crate::etcd;
use crate::{
    book::{Book, Metric, OURS, with_unit},
    contention, deployments, failing,
    locker::Kind,
    machine, measure,
    plan::Plan,
    profile, renewals, uncontended, wide_area,
};

const HEAD: &str = "\
# Benchmarks

<!-- Written by benches/run; change benches/suite/src/report.rs instead. -->

What a lock costs, beside other libraries.
Each figure is a median; *× name* is our figure over that library's, measured in turn in the same run.
The ratios say more than the figures, which are those of one machine.
Servers and clients share its cores, and loopback has no latency.
All are built with link-time optimization.
";

/// One table of the report.
struct Table {
    scenario: &'static str,
    title: &'static str,
    about: String,
    rows: Vec<String>,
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
    /// Ours over that of another.
    OursOver(&'static str),
}

pub fn write(book: &Book, plan: Plan, took: Duration, out: &Path) -> Result<(), Box<dyn Error>> {
    let mut text = HEAD.to_owned();
    let minutes = took.as_secs_f64() / 60.0;
    let short = if plan == Plan::Full { "" } else { ", a short one for a look only" };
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
        let Self { scenario, title, about, rows, columns } = self;
        let command = scenario.replace(' ', "-");
        writeln!(text, "\n## {title}\n\n`benches/run {command}`: {about}\n")?;
        let cell = |row: &str, column: &Column| column.cell(book, scenario, row);
        // What was not measured, as etcd where there is none, has no column.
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

fn tables() -> [Table; 7] {
    let ours = |head, metric| Column { head, metric, shows: Shows::Of(OURS) };
    let of = |head, metric, kind: Kind| Column { head, metric, shows: Shows::Of(kind.name()) };
    let over = |head, metric, peer| Column { head, metric, shows: Shows::OursOver(peer) };
    let [rslock, distributed, bare] =
        [Kind::Rslock, Kind::Distributed, Kind::Floor].map(Kind::name);
    let pairs = measure::PAIRS;
    let uncontended = Table {
        scenario: uncontended::NAME,
        title: "A lock that nobody else wants",
        about: "each task takes and releases a lock of its own. *Bare commands* are the same two scripts \
                without a lock around them. rslock and distributed-lock-redis do not notice a server that \
                forgot."
            .to_owned(),
        rows: uncontended::MASTERS
            .into_iter()
            .flat_map(|masters| uncontended::TASKS.map(|tasks| uncontended::setting(masters, tasks)))
            .collect(),
        columns: vec![
            ours("µs for lock and release", measure::P50),
            of("with a token", measure::P50, Kind::Fenced),
            ours("pairs a second", pairs),
            over("× rslock", pairs, rslock),
            over("× distributed-lock-redis", pairs, distributed),
            over("× bare commands", pairs, bare),
            over("× etcd", pairs, "etcd"),
        ],
    };
    let p50 = failing::P50_OVER_HEALTHY;
    let failing = Table {
        scenario: failing::NAME,
        title: "Nodes that fail",
        about: "how many times as long lock and release take as on five healthy servers, once the \
                failure was noticed. A slow server answers 20 ms later."
            .to_owned(),
        rows: failing::settings(),
        columns: vec![
            ours("quorumlock", p50),
            of("rslock", p50, Kind::Rslock),
            of("distributed-lock-redis", p50, Kind::Distributed),
        ],
    };
    let contention = Table {
        scenario: contention::NAME,
        title: "One lock that many want",
        about: "all want it again at once, and hold it for 1 ms, on five servers. A *fair share* is the \
                time in which everybody has it once."
            .to_owned(),
        rows: contention::CELLS.map(|(processes, tasks)| contention::setting(processes, tasks)).into(),
        columns: vec![
            ours("handovers a second", contention::HANDOFFS),
            ours("slowest 1 % of waits, fair shares", contention::OVER_FAIR),
            ours("commands a node and handover", contention::COMMANDS),
            of("rslock: handovers a second", contention::HANDOFFS, Kind::Rslock),
            of("rslock: fair shares", contention::OVER_FAIR, Kind::Rslock),
        ],
    };
    let seconds = Duration::from_secs;
    let renewals = Table {
        scenario: renewals::NAME,
        title: "Many locks that are held",
        about: "renewed in the background, on five servers.".to_owned(),
        rows: vec![
            renewals::setting(10_000, seconds(10)),
            renewals::setting(100_000, seconds(30)),
            renewals::waiting(10_000),
        ],
        columns: vec![
            ours("client, % of a core", renewals::CLIENT),
            ours("bytes a lock", renewals::MEMORY),
            ours("lost", renewals::LOST),
            ours("bytes a waiting task", renewals::WAITER_MEMORY),
            over("client × distributed-lock-redis", renewals::CLIENT, distributed),
        ],
    };
    let wide_area = Table {
        scenario: wide_area::NAME,
        title: "Nodes in several regions",
        about: format!(
            "simulated, with a server and clients in each region; ten clients want each lock, and hold it \
             for 20 ms. Round trips are those of {}.",
            wide_area::SOURCE
        ),
        rows: wide_area::MAPS
            .iter()
            .flat_map(|map| {
                wide_area::CLIENTS.map(|clients| wide_area::clients_setting(map, clients))
            })
            .collect(),
        columns: vec![
            ours("wait p50, ms", wide_area::WAIT_P50),
            ours("wait p99, ms", wide_area::WAIT_P99),
        ],
    };
    [uncontended, profile(), deployments(), failing, contention, renewals, wide_area]
}

#[cfg(feature = "etcd")]
fn on_etcd() -> Table {
    let column = |head, metric, shows| Column { head, metric, shows };
    let tasks = uncontended::TASKS.map(etcd::setting).into_iter();
    Table {
        scenario: etcd::NAME,
        title: "On etcd",
        about: "the same on three members, beside etcd's lock service with a lease that is kept. Whoever has the \
                lock that many want holds it for 1 ms."
            .to_owned(),
        rows: tasks.chain([etcd::contended()]).collect(),
        columns: vec![
            column("µs for lock and release", measure::P50, Shows::Of(OURS)),
            column("pairs a second", measure::PAIRS, Shows::Of(OURS)),
            column("× lock service", measure::PAIRS, Shows::OursOver(etcd::SERVICE)),
            column("handovers a second", contention::HANDOFFS, Shows::Of(OURS)),
            column("handovers × lock service", contention::HANDOFFS, Shows::OursOver(etcd::SERVICE)),
        ],
    }
}

fn profile() -> Table {
    let column =
        |head, kind: Kind| Column { head, metric: profile::TIME, shows: Shows::Of(kind.name()) };
    let heads = ["quorumlock", "bare commands", "rslock"];
    Table {
        scenario: profile::NAME,
        title: "What the client does for one of them",
        about: "µs of processor time for lock and release, with one task on one server. For quorumlock this includes \
                waking its I/O thread. quorumlock and the bare commands use fred, rslock uses redis-rs."
            .to_owned(),
        rows: profile::PARTS.map(|(part, _)| part.to_owned()).into(),
        columns: heads.into_iter().zip(profile::KINDS).map(|(head, kind)| column(head, kind)).collect(),
    }
}

fn deployments() -> Table {
    let column = |head, metric, shows| Column { head, metric, shows };
    Table {
        scenario: deployments::NAME,
        title: "Behind sentinels and in a Cluster",
        about: "the same with one master of three, beside a plain server with as many replicas. After each vote \
                a majority is asked who the master is; many tasks share a question."
            .to_owned(),
        rows: deployments::KINDS
            .into_iter()
            .flat_map(|kind| uncontended::TASKS.map(|tasks| deployments::setting(kind, tasks)))
            .collect(),
        columns: vec![
            column("µs for lock and release", measure::P50, Shows::Of(OURS)),
            column("× plain server", measure::P50, Shows::OursOver(deployments::PLAIN)),
            column("pairs a second", measure::PAIRS, Shows::Of(OURS)),
        ],
    }
}
