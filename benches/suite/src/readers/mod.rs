//! Measures readers: without contention, when many [enter](entry) at once, and when they [`overlap`].

use std::time::Duration;

use crate::{
    dataset::Dataset,
    deployments::alternate,
    locker::{AnyLocker, Kind, TTL},
    plan::{Plan, runtime},
    postgres::{self, server::Postgres},
    stores,
    support::{
        Fleet,
        mysql::{self, MySql},
    },
    uncontended::{Load, compare, rounds, setting},
};

pub mod entry;
pub mod overlap;

pub const NAME: &str = "readers";

const KINDS: [Kind; 2] = [Kind::Ours, Kind::Shared];
const NODES: [usize; 2] = [1, 3];
const TASKS: [usize; 2] = [1, 64];

pub fn run(plan: Plan, data: &mut Dataset) {
    on_redis(plan, data);
    on_other_backends(plan, data);
    entry::run(plan, data);
    overlap::run(plan, data);
}

fn on_redis(plan: Plan, data: &mut Dataset) {
    for nodes in plan.settings(&NODES).iter().copied() {
        let fleet = Fleet::start(nodes);
        for tasks in plan.settings(&TASKS).iter().copied() {
            let row = format!("Redis, {}", setting(nodes, tasks));
            let load = Load { tasks, ..Load::one_task(nodes) };
            for order in rounds(plan, &KINDS) {
                compare(plan, data, (NAME, &row), &fleet, &fleet.urls(), load, &order);
            }
        }
    }
}

fn on_other_backends(plan: Plan, data: &mut Dataset) {
    if let Some(binary) = postgres::server::binary() {
        let server = Postgres::start(&binary, Duration::ZERO);
        on_backend(plan, data, "PostgreSQL", &[server.url()]);
    } else {
        eprintln!("skipping readers on PostgreSQL, which is not installed");
    }

    if mysql::find_binary().is_some() {
        let server = MySql::start();
        on_backend(plan, data, stores::MYSQL, &[server.url()]);
    } else {
        eprintln!("skipping readers on the MySQL store, because MariaDB is not installed");
    }

    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("locks.db");
    on_backend(plan, data, stores::SQLITE, &[format!("sqlite://{}", path.display())]);

    #[cfg(feature = "etcd")]
    {
        let etcds = crate::support::etcd::Etcds::with_args(3, &[]);
        let urls = crate::locker::etcd_urls(&etcds.urls());
        on_backend(plan, data, "etcd with three members", &urls);
    }
}

fn on_backend(plan: Plan, data: &mut Dataset, backend: &str, urls: &[String]) {
    runtime().block_on(async {
        let mut lockers = Vec::new();
        for kind in KINDS {
            let locker = AnyLocker::connect(kind, urls, TTL).await.expect("a client");
            lockers.push((kind.name(), locker));
        }
        alternate(plan, data, NAME, &format!("{backend}, 1 task"), 1, &lockers).await;
        for (_, locker) in lockers {
            locker.shutdown().await;
        }
    });
}
