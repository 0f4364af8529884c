//! The rows of readers, and the calls of clients that do not know them.

use super::*;

const LOCK: &str = "'quorumlock:lock:a'";
const READERS: &str = "'00000000000000000000000000000000'";

fn remaining_ms(server: &Postgres) -> u64 {
    server.sql("SELECT remaining_ms FROM quorumlock.holders").parse().unwrap()
}

async fn unrenewed_reader(locker: &Locker, seconds: u32) -> LockGuard {
    locker.with_options(ttl(seconds).without_renewal()).acquire_shared("a").await.unwrap()
}

/// Joins as a reader whose owner ID repeats `digit`, and returns the arguments that identify its lease.
fn join(server: &Postgres, digit: char, ttl_ms: u32) -> String {
    let claim = format!("{LOCK}, repeat('{digit}', 32)::uuid");
    let reply = server
        .sql(&format!("SELECT quorumlock.acquire_shared({claim}, 'x', {ttl_ms}, false, NULL)"));
    format!("{claim}, {}", reply.strip_prefix("granted ").unwrap())
}

fn extend(server: &Postgres, lease: &str) -> String {
    server.sql(&format!("SELECT quorumlock.extend_shared({lease}, 30000)"))
}

#[tokio::test]
async fn row_of_the_lock_expires_with_its_last_reader() {
    let (server, locker) = start().await;
    let mut short = unrenewed_reader(&locker, 20).await;
    let long = unrenewed_reader(&locker, 60).await;
    assert!(u128::from(remaining_ms(&server)) >= long.remaining().as_millis());

    long.release().await.unwrap();
    assert!(remaining_ms(&server) <= 21_000);
    short.extend(40 * SECOND).await.unwrap();
    let remaining = remaining_ms(&server);
    assert!(u128::from(remaining) >= short.remaining().as_millis() && remaining <= 41_000);

    short.release().await.unwrap();
    assert_eq!(server.sql("SELECT count(*), count(owner) FROM quorumlock.locks"), "1|0");
}

#[tokio::test]
async fn reader_queues_behind_a_waiting_reader_after_the_others_have_expired() {
    let (server, _locker) = start().await;
    let wait = |function: &str, digit: char| {
        let claim = format!("{LOCK}, repeat('{digit}', 32)::uuid");
        server.sql(&format!("SELECT quorumlock.{function}({claim}, 'x', 30000, true, NULL)"))
    };
    join(&server, '1', 30_000);
    wait("acquire", '2');
    wait("acquire_shared", '3');
    server.sql(&format!("SELECT quorumlock.release({LOCK}, repeat('2', 32)::uuid)"));
    server
        .sql("UPDATE quorumlock.locks SET expires_at = clock_timestamp() WHERE owner IS NOT NULL");

    let reply = wait("acquire_shared", '4');
    assert!(reply.starts_with("busy "), "{reply}");
}

#[tokio::test]
async fn release_waits_for_a_renewal_that_is_still_committing() {
    let (server, locker) = start().await;
    let short = join(&server, '1', 20_000);
    let long = unrenewed_reader(&locker, 60).await;

    let renewing = server.connect().await;
    let renewal = format!("BEGIN; SELECT quorumlock.extend_shared({short}, 50000)");
    renewing.batch_execute(&renewal).await.unwrap();
    let releasing = server.connect().await;
    let release = format!("SELECT quorumlock.release_shared({LOCK}, '{}')", long.owner_id());
    let (released, ()) = tokio::join!(releasing.batch_execute(&release), async {
        until_rows(&server, 1, "pg_stat_activity WHERE wait_event_type = 'Lock'").await;
        renewing.batch_execute("COMMIT").await.unwrap();
    });

    released.unwrap();
    let outlasts =
        "SELECT l.expires_at >= r.expires_at FROM quorumlock.locks l, quorumlock.readers(l.name) r";
    assert_eq!(server.sql(outlasts), "t");
}

#[tokio::test]
async fn reader_is_lost_once_the_row_of_the_lock_is_freed_revoked_or_retaken() {
    let (server, _locker) = start().await;
    let free = format!("SELECT quorumlock.release({LOCK}, {READERS})");

    let freed = join(&server, '1', 30_000);
    assert_eq!(extend(&server, &freed), "extended");
    server.sql(&free);
    assert_eq!(extend(&server, &freed), "lost");

    // The row already outlasts the renewal, so that only its owner can show the revocation.
    let revoked = join(&server, '2', 60_000);
    assert_eq!(extend(&server, &freed), "lost", "other readers have retaken the lock");
    server.sql(&format!("UPDATE quorumlock.locks SET owner = md5('')::uuid WHERE name = {LOCK}"));
    assert_eq!(extend(&server, &revoked), "lost");
}

#[tokio::test]
async fn delayed_request_does_not_revive_a_lost_reader() {
    let (server, locker) = start().await;
    let lost = join(&server, '1', 30_000);
    server.sql(&format!("SELECT quorumlock.release({LOCK}, {READERS})"));
    locker.acquire("a").await.unwrap().release().await.unwrap();

    join(&server, '1', 30_000);
    assert_eq!(extend(&server, &lost), "lost");
}

#[tokio::test]
async fn revoked_reader_cannot_join_again() {
    let (server, locker) = start().await;
    join(&server, '1', 30_000);
    locker.revoke("a", &locker.holder("a").await.unwrap().unwrap()).await.unwrap();

    let retry = format!(
        "SELECT quorumlock.acquire_shared({LOCK}, repeat('1', 32)::uuid, 'x', 30000, false, NULL)"
    );
    assert!(server.sql(&retry).starts_with("busy"));
    let revoked = locker.holder("a").await.unwrap().unwrap();
    assert!(revoked.is_revoked() && revoked.is_reader());

    locker.force_release("a", &revoked).await.unwrap();
    drop(locker.try_acquire("a").await.unwrap());
}

#[tokio::test]
async fn readers_keep_their_lock_across_a_restart() {
    let (server, locker) = start().await;
    let _short = unrenewed_reader(&locker, 20).await;
    let long = join(&server, '1', 60_000);
    server.shut_down();
    server.restart();

    // The review gives each row its whole TTL on the new clock.
    server.sql("SELECT quorumlock.catch_up(0)");
    let outlasts = "SELECT bool_and(l.expires_at >= r.expires_at), count(*) FROM quorumlock.locks l, quorumlock.readers(l.name) r";
    assert_eq!(server.sql(outlasts), "t|2");
    assert_eq!(extend(&server, &long), "extended");
}

#[tokio::test]
async fn quarantine_admits_no_reader() {
    let (server, _locker) = start().await;
    let first = join(&server, '1', 30_000);
    server.sql("DELETE FROM quorumlock.marker");

    let second =
        format!("SELECT quorumlock.acquire_shared({LOCK}, md5('')::uuid, 'x', 30000, false, NULL)");
    assert!(server.sql(&second).starts_with("quarantined"));
    assert_eq!(extend(&server, &first), "extended");
}

#[tokio::test]
async fn joining_reader_commits_durably_and_records_its_ttl() {
    let (server, _locker) = start().await;
    server.sql("DELETE FROM quorumlock.ttls");
    join(&server, '1', 5_000);
    let second = format!(
        "SET synchronous_commit = off;
        SELECT quorumlock.acquire_shared({LOCK}, md5('')::uuid, 'x', 45000, false, NULL) \
        IS NOT NULL AND current_setting('synchronous_commit') = 'on'"
    );
    assert_eq!(server.sql(&second), "t");
    assert_eq!(server.sql("SELECT count(*) FROM quorumlock.ttls WHERE ttl_ms >= 45000"), "1");
}

#[tokio::test]
async fn reader_token_exceeds_that_of_a_downgraded_writer() {
    let (_server, locker) = start().await;
    let writer = locker.acquire_fenced("a").await.unwrap();
    let written_with = writer.token();
    let _downgraded = locker.downgrade(writer).await.unwrap();
    let read_with = locker.run_shared("a", async |guard| anyhow::Ok(guard.token())).await.unwrap();
    assert!(read_with > written_with);
}

#[tokio::test]
async fn reader_waits_only_for_the_writers_ahead() {
    let (server, _locker) = start().await;
    let wait = |function: &str, digit: char| {
        let claim = format!("{LOCK}, repeat('{digit}', 32)::uuid");
        let reply =
            server.sql(&format!("SELECT quorumlock.{function}({claim}, 'x', 30000, true, NULL)"));
        server.sql("UPDATE quorumlock.waiters SET expires_at = now() + interval '1 h'");
        reply.starts_with("granted")
    };
    assert!(wait("acquire", '1'));
    assert!(
        !wait("acquire_shared", '2')
            && !wait("acquire_shared", '3')
            && !wait("acquire_shared", '4')
    );
    assert!(!wait("acquire", '5') && !wait("acquire_shared", '6'));

    server.sql(&format!("SELECT quorumlock.release({LOCK}, repeat('1', 32)::uuid)"));
    assert!(wait("acquire_shared", '2') && wait("acquire_shared", '4'));
    assert!(!wait("acquire_shared", '6'));
}
