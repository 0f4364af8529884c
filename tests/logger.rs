//! Without a `tracing` subscriber, events reach the `log` crate.
//!
//! This is a target of its own, because any subscriber in the process would end that.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::{mem, sync::Mutex, time::Duration};

use log::{LevelFilter, Log, Metadata, Record};
use quorumlock::{LockOptions, Locker};

struct Logger(Mutex<Vec<String>>);

static LOGGER: Logger = Logger(Mutex::new(Vec::new()));

impl Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        self.0.lock().unwrap().push(record.args().to_string());
    }

    fn flush(&self) {}
}

async fn assert_lost_lock_is_logged() {
    let locker = Locker::builder().urls("memory://").dedicated_thread().connect().await.unwrap();
    let brief = locker.with_options(LockOptions::new().max_hold(Duration::from_millis(1)));
    brief.acquire("r").await.unwrap().lost().await;

    // The I/O thread logs the loss after it has signalled it.
    let is_logged = || {
        let lines = mem::take(&mut *LOGGER.0.lock().unwrap());
        lines.iter().any(|line| line.contains("lock lost"))
    };
    test_support::eventually("the warning", test_support::timing::LIMIT, is_logged);
}

#[tokio::test]
async fn lost_lock_reaches_the_logger() {
    log::set_logger(&LOGGER).unwrap();
    log::set_max_level(LevelFilter::Warn);
    assert_lost_lock_is_logged().await;

    #[cfg(all(feature = "sqlx", feature = "server-tests"))]
    {
        use quorumlock::{FencingToken, fenced::sqlx::begin};

        let server = test_support::postgres::Postgres::start();
        let pool = sqlx::PgPool::connect(&server.tcp_url()).await.unwrap();
        sqlx::raw_sql(quorumlock::fenced::sqlx::MIGRATION).execute(&pool).await.unwrap();
        begin(&pool, "r", FencingToken::new(1)).await.unwrap().commit().await.unwrap();
        assert_lost_lock_is_logged().await;
    }
}
