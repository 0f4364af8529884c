//! The report's table of the other deployments and backends.

use crate::{
    concurrent_sql::UPDATE,
    dataset::{Dataset, ETCD_SERVICE, OURS, with_unit},
    deployments::{self, PLAIN},
    eviction,
    locker::Kind,
    measure::PAIRS,
    postgres, sharding, store_calls, stores,
};

const ABOUT: &str = "\
`run` without contention, in the scenarios `deployments`, `sharding`, `eviction`, `postgres`, `stores` and `etcd`. \
The standalone Redis server has as many replicas as the deployment's master. The SQL servers commit durably. \
Their `UPDATE` is a prepared statement on a lease table, with one connection and one name per task.";

/// The title of a row, its scenario and setting, and the alternative.
const ROWS: &[(&str, &str, &str, &str)] = &[
    ("Sentinel, 1 task", deployments::NAME, "Sentinel, 1 task", PLAIN),
    ("Sentinel, 64 tasks", deployments::NAME, "Sentinel, 64 tasks", PLAIN),
    ("Cluster, 1 task", deployments::NAME, "Cluster, 1 task", PLAIN),
    ("Cluster, 64 tasks", deployments::NAME, "Cluster, 64 tasks", PLAIN),
    ("Sharded Cluster, 1 task", sharding::NAME, "3 masters", PLAIN),
    ("Redis with `volatile-lru`, 1 task", eviction::NAME, "volatile-lru, 1 task", PLAIN),
    ("Redis with `volatile-lru`, 64 tasks", eviction::NAME, "volatile-lru, 64 tasks", PLAIN),
    ("PostgreSQL, 1 task", postgres::NAME, postgres::UNCONTENDED, UPDATE),
    ("PostgreSQL, 1 task", postgres::NAME, postgres::UNCONTENDED, postgres::ADVISORY),
    ("PostgreSQL, 64 tasks", postgres::NAME, postgres::CONCURRENT, UPDATE),
    ("MariaDB or MySQL, 1 task", stores::NAME, stores::MYSQL, UPDATE),
    ("MariaDB or MySQL, 64 tasks", stores::NAME, stores::MYSQL_CONCURRENT, UPDATE),
    ("SQLite, 1 task", stores::NAME, stores::SQLITE, UPDATE),
    ("etcd with three members, 1 task", "etcd", "1 task", ETCD_SERVICE),
    ("etcd with three members, 64 tasks", "etcd", "64 tasks", ETCD_SERVICE),
];

pub fn section(data: &Dataset) -> Vec<Option<String>> {
    let table = table(data);
    vec![
        table.as_ref().map(|_| ABOUT.to_owned()),
        table,
        capacity_of_shards(data),
        calls_on_stores(data),
    ]
}

fn table(data: &Dataset) -> Option<String> {
    let line = |&(title, scenario, setting, alternative): &(&str, &str, &str, &str)| {
        let rate = with_unit(data.median(scenario, setting, PAIRS, OURS)?, "");
        let ratio = data.relative(scenario, setting, PAIRS, OURS, alternative)?;
        Some(format!("| {title} | {rate} | {alternative} | {ratio} |"))
    };
    let lines: Vec<_> = ROWS.iter().filter_map(line).collect();
    let head = "| Setting | Pairs per second | Alternative | × alternative |\n|---|--:|---|--:|";
    (!lines.is_empty()).then(|| format!("{head}\n{}", lines.join("\n")))
}

fn capacity_of_shards(data: &Dataset) -> Option<String> {
    let shards = sharding::SHARDS;
    let row = sharding::setting(shards);
    let ratio =
        data.relative(sharding::NAME, &row, sharding::BUSIEST, OURS, sharding::ONE_SHARD)?;
    Some(format!(
        "With {shards} masters and as many [shards](backends/sentinel-cluster.md#sharding), the \
         busiest server spends {ratio} times the CPU time per pair that it does with one shard."
    ))
}

fn calls_on_stores(data: &Dataset) -> Option<String> {
    let mut lines = Vec::new();
    for store in [stores::MYSQL, stores::SQLITE] {
        for (call, alternative) in store_calls::CALLS {
            let Some(time) = data.median(stores::NAME, store, call, OURS) else { continue };
            let ratio = |peer| {
                let ratio = data.relative(stores::NAME, store, call, OURS, peer);
                ratio.map_or_default(|ratio| ratio.to_string())
            };
            lines.push(format!(
                "| {} | {store} | {} | {alternative} | {} | {} |",
                call.name,
                with_unit(time, call.unit),
                ratio(alternative),
                ratio(Kind::Previous.name())
            ));
        }
    }
    let head = "A hand-over lasts from the start of a release, after a hold of 20 to 220 ms, until the waiter \
        has the lock. Its alternative is a release and an acquisition without any wait.\n\n\
        | Call | Store | Time | Alternative | × alternative | × previous release |\n|---|---|--:|---|--:|--:|";
    (!lines.is_empty()).then(|| format!("{head}\n{}", lines.join("\n")))
}
