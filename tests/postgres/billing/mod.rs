//! The job of "Exactly-once effects", which a crash and an operator both repeat.

use std::{cell::RefCell, future::pending, time::Duration};

use quorumlock::{FencedGuard, Locker, Schedule, store::MemoryStore};
use tokio::time::timeout;

use crate::support::{
    futures::eventually_async,
    manual::assert_documented,
    postgres::Postgres,
    timing::{LIMIT, SECOND},
};

include!("jobs.rs");

pub(crate) const TABLES: &str = "
    CREATE TABLE customers AS SELECT generate_series(1, 10) AS id;
    CREATE TABLE invoices (customer int, month timestamp, amount bigint, UNIQUE (customer, month))";

pub(crate) async fn bill_now(db: &Client) {
    bill(db, SystemTime::now()).await.unwrap();
}

async fn bill_by_time(db: &Client, at: SystemTime) -> Result<(), Error> {
    let insert =
        "INSERT INTO invoices SELECT id, $1::timestamptz, 10 FROM customers ON CONFLICT DO NOTHING";
    db.execute(insert, &[&at]).await.map(drop)
}

/// Runs the job until its replica crashes before recording the run. An operator then pauses, resumes and
/// triggers it on another replica. Returns the most invoices of one customer in one month.
async fn most_invoices(bill: impl AsyncFn(&Client, SystemTime) -> Result<(), Error>) -> String {
    let server = Postgres::start();
    let db = server.connect().await;
    server.sql(TABLES);
    let store = MemoryStore::new();
    let replica = async || Locker::builder().store(store.clone()).connect().await.unwrap();
    let schedule = || Schedule::every(Duration::from_secs(2));
    let runs = RefCell::new(Vec::new());

    let crashing = replica().await;
    let never_returns = async |_: &FencedGuard, at| {
        bill(&db, at).await?;
        runs.borrow_mut().push(at);
        pending::<Result<(), Error>>().await
    };
    tokio::select! {
        result = crashing.schedule("billing", schedule(), never_returns) => panic!("{result:?}"),
        () = eventually_async("the first run", LIMIT,|| runs.borrow().len() == 1) => {}
    }

    let operator = replica().await;
    operator.pause_job("billing").await.unwrap();
    tokio::time::sleep(SECOND).await;
    operator.resume_job("billing").await.unwrap();
    operator.trigger_job("billing").await.unwrap();
    let job = async |_: &FencedGuard, at| {
        bill(&db, at).await?;
        runs.borrow_mut().push(at);
        Ok::<_, Error>(())
    };
    let has_other_time = || runs.borrow().first() != runs.borrow().last();
    let stop = eventually_async("a run with another time", LIMIT, has_other_time);
    timeout(2 * LIMIT, operator.schedule_until("billing", schedule(), stop, job))
        .await
        .unwrap()
        .unwrap();

    assert_eq!(server.sql("SELECT count(DISTINCT customer) FROM invoices"), "10");
    server.sql(
        "SELECT count(*) FROM invoices GROUP BY customer, date_trunc('month', month) ORDER BY 1 DESC LIMIT 1",
    )
}

#[test]
fn manual_contains_the_tested_job() {
    assert_documented(include_str!("../../../docs/jobs.md"), include_str!("jobs.rs"));
}

#[tokio::test]
#[ignore = "slow"]
async fn repeated_job_bills_twice_unless_its_key_is_the_period() {
    assert_eq!(most_invoices(bill).await, "1");
    assert_ne!(most_invoices(bill_by_time).await, "1");
}
