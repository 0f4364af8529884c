//! A new process cannot tell a new SQLite file from one that has replaced a file with held locks.

use std::{assert_matches, fs};

use quorumlock::{
    ConnectError, Locker, LockerBuilder, OptionsError,
    store::{Entry, Probe, SqliteStore, Store, StoreError},
};

use crate::{
    sqlite::File,
    support::{
        quarantine::{
            assert_exclusive_after_data_loss, assert_long_ttl_needs_max_ttl,
            connect_despite_quarantine,
        },
        timing::{HOUR, SECS},
    },
};

fn default(file: &File) -> LockerBuilder {
    Locker::builder().urls(&file.url())
}

async fn run(file: &File, sql: &'static str) {
    let pool = file.pool().await;
    sqlx::raw_sql(sql).execute(&pool).await.unwrap();
    pool.close().await;
}

async fn is_quarantined_for_a_new_client(file: &File) -> bool {
    match SqliteStore::open(file.path()).probe(&Probe::default()).await {
        Ok(_) => false,
        Err(StoreError::Quarantined(_)) => true,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn new_or_emptied_file_is_quarantined_for_every_new_client() {
    for loss in
        [None, Some("DROP TABLE quorumlock_entries"), Some("DELETE FROM quorumlock_entries")]
    {
        let file = File::used();
        assert!(!is_quarantined_for_a_new_client(&file).await);
        match loss {
            Some(sql) => run(&file, sql).await,
            None => fs::remove_file(file.path()).unwrap(),
        }
        assert!(default(&file).inspect_only().connect().await.unwrap().is_ready());

        for _ in 0..2 {
            assert!(is_quarantined_for_a_new_client(&file).await, "{loss:?}");
        }
        assert!(!default(&file).inspect_only().connect().await.unwrap().is_ready());
    }
}

#[cfg(unix)]
#[tokio::test]
async fn file_that_a_backup_has_replaced_is_quarantined_for_every_new_client() {
    let file = File::used();
    let backup = file.path().with_extension("backup");
    fs::copy(file.path(), &backup).unwrap();
    fs::rename(backup, file.path()).unwrap();
    assert!(default(&file).inspect_only().connect().await.unwrap().is_ready());
    for _ in 0..2 {
        assert!(is_quarantined_for_a_new_client(&file).await);
    }

    run(&file, "UPDATE quorumlock_entries SET ttl_ms = ttl_ms - 10000").await;
    assert!(!is_quarantined_for_a_new_client(&file).await);
}

#[tokio::test]
async fn test_may_declare_a_copy_as_new() {
    let (fixture, copy) = (File::used(), File::new());
    fs::copy(fixture.path(), copy.path()).unwrap();
    assert!(connect_despite_quarantine(default(&copy).new_fleet()).await.is_ready());
    assert!(!is_quarantined_for_a_new_client(&copy).await);
}

#[tokio::test]
async fn record_of_a_running_client_does_not_make_an_emptied_file_look_old() {
    let file = File::used();
    let running = SqliteStore::open(file.path());
    running.probe(&Probe::default()).await.unwrap();
    run(&file, "DELETE FROM quorumlock_entries").await;
    running.put("record", None, &Entry::new(None, HOUR, "")).await.unwrap();
    assert!(is_quarantined_for_a_new_client(&file).await);
}

#[tokio::test]
async fn declared_client_quarantines_a_file_that_it_has_seen_emptied() {
    let file = File::new();
    let running = default(&file).new_fleet().connect().await.unwrap();
    run(&file, "DELETE FROM quorumlock_entries").await;
    running.try_acquire("x").await.unwrap_err();
    assert!(is_quarantined_for_a_new_client(&file).await);
}

#[tokio::test]
async fn running_client_quarantines_a_table_that_0_2_0_has_marked_again() {
    let file = File::used();
    let running = SqliteStore::open(file.path());
    running.probe(&Probe::default()).await.unwrap();
    run(&file, "REPLACE INTO quorumlock_entries VALUES (-7, x'ff00', NULL, x'', 0, 1 << 62)").await;
    let refusal = running.probe(&Probe::default()).await;
    assert_matches!(refusal, Err(StoreError::Quarantined(_)));
}

#[tokio::test]
async fn files_of_earlier_releases_are_not_quarantined() {
    for rows in [
        "INSERT INTO quorumlock_entries VALUES (7, x'61', NULL, x'', 1000, 1000)",
        "INSERT INTO quorumlock_entries VALUES (-7, x'ff00', NULL, x'', 0, 1 << 62)",
    ] {
        let file = File::new();
        run(&file, SqliteStore::SCHEMA).await;
        run(&file, rows).await;
        assert!(!is_quarantined_for_a_new_client(&file).await, "{rows}");
    }
}

#[tokio::test]
async fn elapsed_quarantine_does_not_return_with_a_longer_max_ttl() {
    let file = File::new();
    assert!(is_quarantined_for_a_new_client(&file).await);
    run(&file, "UPDATE quorumlock_entries SET ttl_ms = ttl_ms - 10000").await;
    assert!(!is_quarantined_for_a_new_client(&file).await);

    let mut longer = Probe::default();
    longer.longest_ttl = HOUR;
    SqliteStore::open(file.path()).probe(&longer).await.unwrap();
}

#[tokio::test]
async fn quarantine_is_no_longer_after_the_clock_is_set_back() {
    let file = File::new();
    assert!(is_quarantined_for_a_new_client(&file).await);
    run(&file, "UPDATE quorumlock_entries SET ttl_ms = ttl_ms + 3600000").await;
    let refusal = SqliteStore::open(file.path()).probe(&Probe::default()).await;
    assert_matches!(refusal, Err(StoreError::Quarantined(left)) if left <= SECS(10));
}

#[tokio::test]
async fn long_ttl_needs_max_ttl() {
    let file = File::new();
    let delete = async || fs::remove_file(file.path()).unwrap();
    assert_long_ttl_needs_max_ttl(|| default(&file), delete).await;
}

#[tokio::test]
async fn max_ttl_is_at_most_a_day_only_with_a_quarantine() {
    let too_long = 24 * HOUR + SECS(1);
    let error = default(&File::new()).max_ttl(too_long).connect_lazy().unwrap_err();
    let expected = OptionsError::TooLong { name: "max_ttl", max: 24 * HOUR };
    assert_eq!(error, ConnectError::Options(expected));
    Locker::builder().urls("memory://").max_ttl(too_long).connect().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn deleted_file_allows_no_second_holder() {
    let file = File::new();
    let delete = async || fs::remove_file(file.path()).unwrap();
    assert_exclusive_after_data_loss(|| default(&file), delete).await;
}

#[cfg(feature = "cli")]
#[test]
#[ignore = "slow"]
fn first_runs_of_the_cli_wait_once() {
    let binary = env!("CARGO_BIN_EXE_quorumlock");
    crate::support::quarantine::assert_first_runs_wait(binary, &File::new().url());
}
