//! Compares the SQLite and MySQL stores with a conditional `UPDATE` on the same database.

use std::sync::Arc;

use tokio::sync::Mutex;

use crate::{
    baselines::sqlx::LeaseTable,
    concurrent_sql::{self, UPDATE},
    dataset::Dataset,
    deployments::alternate,
    locker::{AnyLocker, Kind, TTL},
    plan::{Plan, runtime},
    store_calls,
    support::mysql::{self, MySql},
};

pub const NAME: &str = "stores";
pub const SQLITE: &str = "SQLite";
pub const MYSQL: &str = "MariaDB or MySQL";
pub const MYSQL_CONCURRENT: &str = "MariaDB or MySQL, 64 tasks";

pub fn run(plan: Plan, data: &mut Dataset) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("locks.db");
    runtime().block_on(async {
        compare(plan, data, "Memory", "memory://", None).await;
        let table = LeaseTable::sqlite(&path).await.expect("a table");
        compare(plan, data, SQLITE, &format!("sqlite://{}", path.display()), Some(table)).await;
        let file = directory.path().join("calls.db");
        store_calls::run(plan, data, NAME, SQLITE, &format!("sqlite://{}", file.display()));
        if mysql::find_binary().is_none() {
            return eprintln!("skipping the MySQL store, because MariaDB is not installed");
        }
        let server = MySql::start();
        let table = LeaseTable::mysql(&server.url()).await.expect("a table");
        compare(plan, data, MYSQL, &server.url(), Some(table)).await;
        store_calls::run(plan, data, NAME, MYSQL, &server.url());

        let baseline = async || {
            let table = LeaseTable::mysql(&server.url()).await.expect("a table");
            AnyLocker::Table(Arc::new(Mutex::new(table)))
        };
        concurrent_sql::compare(plan, data, NAME, MYSQL_CONCURRENT, &server.url(), baseline).await;
    });
}

async fn compare(
    plan: Plan,
    data: &mut Dataset,
    setting: &str,
    url: &str,
    table: Option<LeaseTable>,
) {
    let mut lockers = Vec::new();
    for kind in [Kind::Ours, Kind::Acquire] {
        let locker = AnyLocker::connect(kind, &[url.to_owned()], TTL).await.expect("a client");
        lockers.push((kind.name(), locker));
    }
    lockers.extend(table.map(|table| (UPDATE, AnyLocker::Table(Arc::new(Mutex::new(table))))));
    alternate(plan, data, NAME, setting, 1, &lockers).await;
    for (_, locker) in lockers {
        locker.shutdown().await;
    }
}
