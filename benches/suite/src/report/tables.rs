//! The report's tables.

use self::Column::{Named, Of, Ours, OwnRatio, Ratio};
use crate::{
    bursts,
    concurrent_sql::UPDATE,
    contention::{self, ACQUISITIONS, WAIT_P50, WAIT_P99},
    counts::{self, INSTRUCTIONS},
    dataset::{Dataset, ETCD_SERVICE, Metric, OURS, with_unit},
    deployments, failing, held_locks, latency,
    locker::Kind,
    measure::{P50, PAIRS, SERVER_CPU},
    network, overload,
    postgres::{self, ADVISORY, HANDOFFS},
    readers::{self, entry, overlap},
    round_trips::{self, ROUND_TRIPS},
    sharding, stores, uncontended,
};

const RSLOCK: &str = Kind::Rslock.name();
const PREVIOUS: &str = Kind::Previous.name();
const ACQUIRE: &str = Kind::Acquire.name();
const DROPPED: &str = Kind::Dropped.name();
const SHARED: &str = Kind::Shared.name();
const ON_RUNTIME: &str = Kind::OnRuntime.name();

pub struct Table {
    scenarios: &'static [&'static str],
    title: &'static str,
    about: &'static str,
    columns: &'static [Column],
}

#[derive(Clone, Copy)]
enum Column {
    Ours(Metric),
    /// A metric whose samples are ratios.
    OwnRatio(Metric),
    Of(Metric, &'static str),
    /// A heading, a metric and a subject.
    Named(&'static str, Metric, &'static str),
    /// A heading, a metric, and the subjects of the numerator and the denominator.
    Ratio(&'static str, Metric, &'static str, &'static str),
}

const RUN_VERSUS_RSLOCK: Column = Ratio("`run` × rslock", PAIRS, OURS, RSLOCK);
const ACQUIRE_VERSUS_RSLOCK: Column = Ratio("`acquire` × rslock", PAIRS, ACQUIRE, RSLOCK);

const CONTENTION: &[Column] = &[
    Ours(ACQUISITIONS),
    Ratio("× rslock", ACQUISITIONS, OURS, RSLOCK),
    Ours(WAIT_P50),
    Of(WAIT_P50, RSLOCK),
    Ours(WAIT_P99),
    Of(WAIT_P99, RSLOCK),
];

pub const OVERLOAD: Table = Table {
    scenarios: &[overload::NAME],
    title: "Overload",
    about: "50 clients with default settings start pairs on new names at a steady rate, and give up \
         on each after 1 s. A proxy slows each of three servers to 150 µs per command argument; \
         quorumlock sends more of those, because it also fences and queues. The figures are the \
         pairs that complete per second after 4 s of that load. On one name, each holder works for \
         20 ms, which allows fewer than 50.",
    columns: &[
        Named("quorumlock", overload::SERVED, OURS),
        Named("rslock", overload::SERVED, RSLOCK),
    ],
};

/// The other tables of `benchmarks.md`.
pub const PUBLISHED: &[Table] = &[
    Table {
        scenarios: &[network::NAME],
        title: "On a network",
        about: "pairs per second, with a round trip of 1 ms unless stated. The last column adds the \
             `INCR` that rslock would need for a token, although one node holds that counter and can \
             lose it. quorumlock waits for the nearest majority, and rslock for every node.",
        columns: &[
            RUN_VERSUS_RSLOCK,
            ACQUIRE_VERSUS_RSLOCK,
            Ratio("`run` × rslock with `INCR`", PAIRS, OURS, Kind::Counted.name()),
        ],
    },
    Table {
        scenarios: &[failing::NAME],
        title: "Node failures",
        about: "pair latency with a 1 ms round trip, after the failure has been detected. A slow node has 20 ms.",
        columns: &[Ours(P50), OwnRatio(failing::P50_OVER_HEALTHY), Of(P50, RSLOCK)],
    },
    Table {
        scenarios: &[network::NAME],
        title: "Contention",
        about: "each contender is a process that holds the lock for 1 ms, and requests it again. The \
             round trip is 1 ms; on loopback, rslock can have the higher throughput. Waits are cut off \
             when the run ends, which understates starvation.",
        columns: CONTENTION,
    },
    Table {
        scenarios: &[latency::NAME, uncontended::NAME],
        title: "Loopback and server CPU",
        about: "without network delay, a pair measures CPU time. A client with one task cannot batch \
             its calls. The servers' CPU time per pair, for which lower is better, excludes the expiry \
             of a quorum's token counters.",
        columns: &[
            Ours(PAIRS),
            RUN_VERSUS_RSLOCK,
            ACQUIRE_VERSUS_RSLOCK,
            Ratio("server CPU, `run` × rslock", SERVER_CPU, OURS, RSLOCK),
        ],
    },
    Table {
        scenarios: &[readers::NAME],
        title: "Overlapping readers",
        about: "`run_shared` on one lock that other readers keep holding, against `run` on new names, \
             with one Redis server on loopback. The server rewrites the list of readers whenever one \
             enters or leaves, and a batch cannot contain the same lock twice. Each reader has an \
             identity of 20 bytes, and the figures exclude renewals.",
        columns: &[
            Named("`run_shared`, pairs/s", PAIRS, overlap::SUBJECT),
            Ratio("× `run`", PAIRS, overlap::SUBJECT, OURS),
            Named("server CPU per pair", SERVER_CPU, overlap::SUBJECT),
            Ratio("server CPU × `run`", SERVER_CPU, overlap::SUBJECT, OURS),
        ],
    },
];

/// The tables that a run only prints.
pub const PRINTED: &[Table] = &[
    Table {
        scenarios: &[readers::NAME],
        title: "Readers",
        about: "`run_shared` and `run` on new names, on loopback. The SQL servers commit durably.",
        columns: &[
            Named("`run_shared`, pairs/s", PAIRS, SHARED),
            Ratio("× `run`", PAIRS, SHARED, OURS),
            Ratio("server CPU × `run`", SERVER_CPU, SHARED, OURS),
        ],
    },
    Table {
        scenarios: &[readers::NAME],
        title: "Simultaneous readers",
        about: "the time until 64 calls of `acquire_shared` all hold one lock, on Redis with a round \
             trip of 10 ms. In releases before 0.3, the call is `read`.",
        columns: &[
            Ours(entry::TIME),
            Named("previous release", entry::TIME, PREVIOUS),
            Ratio("× previous release", entry::TIME, OURS, PREVIOUS),
        ],
    },
    Table {
        scenarios: &[round_trips::NAME],
        title: "Round trips per call",
        about: "free locks on one Redis server, timed with a round trip of 40 ms. The figures exclude \
             the TCP handshake and, unless stated, the release. A new client inspects the server \
             before its first lock, so keep one client per process.",
        columns: &[Named("quorumlock", ROUND_TRIPS, OURS), Named("rslock", ROUND_TRIPS, RSLOCK)],
    },
    Table {
        scenarios: &[latency::NAME],
        title: "One task on loopback",
        about: "the ratios compare pairs per second. By default, requests pass through quorumlock's \
             I/O thread, which keeps renewing locks while the application's runtime is blocked. \
             `runtime(handle)` avoids that thread switch.",
        columns: &[
            Ours(P50),
            RUN_VERSUS_RSLOCK,
            ACQUIRE_VERSUS_RSLOCK,
            Ratio("`acquire` with `runtime(handle)` × rslock", PAIRS, ON_RUNTIME, RSLOCK),
        ],
    },
    Table {
        scenarios: &[bursts::NAME],
        title: "Bursts",
        about: "10,000 simultaneous calls of one client on loopback, each in its own task. *Growth* \
             divides the result of 40,000 calls by that of 4,000. The benchmark fails if the client \
             loses an unrelated lock.",
        columns: &[
            Ours(bursts::TIME),
            OwnRatio(bursts::VERSUS_RUN),
            OwnRatio(bursts::TIME_GROWTH),
            OwnRatio(bursts::MEMORY_GROWTH),
            Ours(bursts::ERRORS),
        ],
    },
    Table {
        scenarios: &[uncontended::NAME],
        title: "Server CPU",
        about: "the servers' CPU time per pair on loopback.",
        columns: &[Ours(SERVER_CPU), Ratio("`acquire` × rslock", SERVER_CPU, ACQUIRE, RSLOCK)],
    },
    Table {
        scenarios: &[network::NAME, uncontended::NAME],
        title: "The previous release",
        about: "pairs per second on the network, and then on loopback.",
        columns: &[Ratio("`run` × previous release", PAIRS, OURS, PREVIOUS)],
    },
    Table {
        scenarios: &[network::NAME],
        title: "Release in the background",
        about: "`release_in_background` does not await its release, whereas rslock does.",
        columns: &[Ratio("pairs per second × rslock", PAIRS, DROPPED, RSLOCK)],
    },
    Table {
        scenarios: &[contention::NAME],
        title: "Contention on loopback",
        about: "the same contenders, on five nodes.",
        columns: CONTENTION,
    },
    Table {
        scenarios: &[failing::NAME, latency::NAME],
        title: "A third library",
        about: "pair latency while nodes fail, and then on loopback.",
        columns: &[Ours(P50), Of(P50, Kind::Distributed.name())],
    },
    Table {
        scenarios: &[counts::NAME],
        title: "Instruction counts",
        about: "thousands of user-space instructions per pair, counted by callgrind with default \
             settings and, unless stated, one Redis server. The counts exclude startup, connection \
             and the kernel. Clients and servers take turns, so batch sizes and counts do not \
             depend on the machine's load. rslock pipelines the commands of concurrent tasks.\n\n\
             With three nodes, the server's count is for one node, and includes the expiry of token \
             counters. Each node receives the clients' batches in its own reproducible order, which \
             causes second rounds. These clients use \
             `runtime(handle)` instead of an I/O thread.\n\n\
             `run_shared` uses one lock, which the other readers keep holding.",
        columns: &[
            Named("`run`", INSTRUCTIONS, OURS),
            Named("previous release", INSTRUCTIONS, PREVIOUS),
            Named("rslock", INSTRUCTIONS, RSLOCK),
            Ours(counts::SECOND_ROUNDS),
            Named("`run_shared`", INSTRUCTIONS, SHARED),
            Ratio("`run_shared` × `run`", INSTRUCTIONS, SHARED, OURS),
        ],
    },
    Table {
        scenarios: &[held_locks::NAME],
        title: "Many held locks",
        about: "one client with default settings tries to acquire 10,000 locks within 30 s from 64 \
             tasks, and then holds them for a minute. Each `fsync` and `fdatasync` takes 10 ms \
             longer, to imitate network storage. The delay comes from a preloaded library or, for \
             etcd, from `strace`.",
        columns: &[
            Ours(held_locks::GRANTED),
            Ours(held_locks::LAST_GRANT),
            Ours(held_locks::LOST),
            Ours(held_locks::FLUSHES),
        ],
    },
    Table {
        scenarios: &[sharding::NAME],
        title: "Cluster sharding",
        about: "`run` in one task, with `shards=9` and with a plain \
             Cluster URL. Each master has a replica. Commands and their time are the sums of \
             `INFO commandstats` on all servers. CPU time also includes networking, replication and \
             gossip. Up to 60 servers share their cores with the client, so the busiest one's CPU \
             time is a better guide to capacity than the rate.",
        columns: &[
            Ours(sharding::COMMANDS),
            Named("commands with a plain URL", sharding::COMMANDS, sharding::UNSHARDED),
            Ratio("command time × plain URL", sharding::COMMAND_TIME, OURS, sharding::UNSHARDED),
            Ratio("server CPU × plain URL", SERVER_CPU, OURS, sharding::UNSHARDED),
            Named("busiest server with `shards=1`", sharding::BUSIEST, sharding::ONE_SHARD),
            Ratio("busiest server × `shards=1`", sharding::BUSIEST, OURS, sharding::ONE_SHARD),
            Ratio("rate × standalone", PAIRS, OURS, deployments::PLAIN),
            Ours(sharding::CONNECTIONS),
        ],
    },
    Table {
        scenarios: &[postgres::NAME],
        title: "PostgreSQL",
        about: "one server with `fsync` on. The conditional `UPDATE` is a prepared statement on a \
             lease table, retried every 2 ms. It and the advisory lock reuse one name per task. With 64 tasks, \
             the `UPDATE` has 64 connections and quorumlock has one client with up to four. The contended lock is held for 1 ms, and a \
             *hand-off* is an acquisition by a client other than the previous holder.\n\n\
             quorumlock flushes once per pair and the `UPDATE` twice, but quorumlock also \
             checks the queue and the quarantine, and sends unprepared statements so that a \
             frozen client holds no row lock. The ratio therefore depends on the storage, which \
             the second row slows down with `commit_delay`.",
        columns: &[
            Ours(PAIRS),
            Ratio("`run` × `UPDATE`", PAIRS, OURS, UPDATE),
            Ratio("`acquire` × `UPDATE`", PAIRS, ACQUIRE, UPDATE),
            Ratio("`run` × advisory", PAIRS, OURS, ADVISORY),
            Ours(HANDOFFS),
            Named("with `listen_url`", HANDOFFS, postgres::LISTENING),
            Named("with `UPDATE`", HANDOFFS, UPDATE),
            Named("with advisory", HANDOFFS, ADVISORY),
        ],
    },
    Table {
        scenarios: &[stores::NAME],
        title: "Memory, SQLite and MySQL",
        about: "durable commits and, unless stated, one task. The conditional `UPDATE` is a prepared \
             statement on a lease table, with one name and one connection per task. With 64 tasks, \
             it therefore has 64 connections, and quorumlock has one client with up to 17.\n\n\
             With one task, both commit twice per pair. quorumlock also reads the lock and its queue if the name is reused.",
        columns: &[
            Ours(PAIRS),
            Ratio("`run` × `UPDATE`", PAIRS, OURS, UPDATE),
            Ratio("`acquire` × `UPDATE`", PAIRS, ACQUIRE, UPDATE),
        ],
    },
    Table {
        scenarios: &["etcd"],
        title: "etcd",
        about: "three members. The lock service reuses its lease. Contenders call `acquire` and hold for 1 ms.",
        columns: &[
            Ours(PAIRS),
            Ratio("× lock service", PAIRS, OURS, ETCD_SERVICE),
            Ours(ACQUISITIONS),
            Ratio("× lock service", ACQUISITIONS, OURS, ETCD_SERVICE),
        ],
    },
];

impl Table {
    /// Returns the heading, the description and the rows, or `None` if nothing was measured.
    pub fn render(&self, data: &Dataset) -> Option<String> {
        let Self { scenarios, title, about, .. } = self;
        let rows = self.rows(data)?;
        Some(format!("## {title}\n\n`benches/run {}`: {about}\n\n{rows}", scenarios.join(" ")))
    }

    fn rows(&self, data: &Dataset) -> Option<String> {
        let mut lines = Vec::new();
        for scenario in self.scenarios {
            for row in data.settings(scenario) {
                let cells = self.columns.iter().map(|column| column.cell(data, scenario, row));
                let cells: Vec<String> = cells.map(Option::unwrap_or_default).collect();
                if cells.iter().any(|cell| !cell.is_empty()) {
                    lines.push(format!("| {row} | {} |", cells.join(" | ")));
                }
            }
        }

        let headings: Vec<String> = self.columns.iter().map(|column| column.heading()).collect();
        let head = format!(
            "| Setting | {} |\n|---|{}",
            headings.join(" | "),
            "--:|".repeat(headings.len())
        );
        (!lines.is_empty()).then(|| format!("{head}\n{}", lines.join("\n")))
    }
}

impl Column {
    fn heading(self) -> String {
        match self {
            Ours(metric) | OwnRatio(metric) => metric.name.to_owned(),
            Of(metric, subject) => format!("{} ({subject})", metric.name),
            Named(heading, ..) | Ratio(heading, ..) => heading.to_owned(),
        }
    }

    fn cell(self, data: &Dataset, scenario: &str, row: &str) -> Option<String> {
        match self {
            Ours(metric) => Of(metric, OURS).cell(data, scenario, row),
            Of(metric, subject) | Named(_, metric, subject) => {
                let median = data.median(scenario, row, metric, subject)?;
                let is_count = metric == ROUND_TRIPS;
                Some(if is_count { median.to_string() } else { with_unit(median, metric.unit) })
            }
            OwnRatio(metric) => {
                Some(data.get(scenario, row, metric.name, OURS)?.spread().to_string())
            }
            Ratio(_, metric, subject, peer) => {
                Some(data.relative(scenario, row, metric, subject, peer)?.to_string())
            }
        }
    }
}
