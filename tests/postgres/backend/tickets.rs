//! Tickets under crashes, restarts and stalled commits.

use quorumlock::{ResumeError, Ticket};

use super::*;

async fn detach(locker: &Locker, name: &str) -> Ticket {
    locker.acquire(name).await.unwrap().detach(24 * HOUR).await.unwrap()
}

#[tokio::test]
async fn ticket_ends_with_a_crash_but_not_with_a_restart() {
    let server = Postgres::start();
    let settings = builder(&url_of(server.port())).ttl(10 * SECOND).max_ttl(10 * SECOND);
    let locker = settings.connect().await.unwrap();
    let (first, second) = (detach(&locker, "a").await, detach(&locker, "b").await);
    server.restart();
    drop(locker.resume(&first).await.unwrap());
    assert!(locker.holder("b").await.unwrap().unwrap().remaining() > 23 * HOUR);
    server.crash();
    server.restart();
    assert_eq!(locker.resume(&second).await.unwrap_err(), ResumeError::Gone);
    assert_eq!(server.sql("SELECT length_ms FROM quorumlock.admission"), "10000");
    eventually_async("the release", LIMIT, || {
        server.sql("SELECT count(*) FROM quorumlock.holders WHERE identity = 'detached lock'")
            == "0"
    })
    .await;
}

#[tokio::test]
async fn used_ticket_is_not_revived_by_the_crash_of_a_trusted_server() {
    let server = Postgres::with_settings(&["wal_writer_delay=10s"]);
    let locker = connect(server.port()).await;
    server
        .sql("SET synchronous_commit = on; UPDATE quorumlock.settings SET trust_durability = true");
    let (unused, used) = (detach(&locker, "a").await, detach(&locker, "b").await);
    let _guard = locker.resume(&used).await.unwrap();
    server.crash();
    server.restart();
    drop(locker.resume(&unused).await.unwrap());
    assert!(!locker.holder("b").await.unwrap().unwrap().is_detached());
}

#[tokio::test]
async fn ticket_of_another_server_is_foreign() {
    let ((_first, sender), (_second, receiver)) = (start().await, start().await);
    let ticket = detach(&sender, "a").await;
    assert_eq!(receiver.resume(&ticket).await.unwrap_err(), ResumeError::Foreign);
}

#[tokio::test]
async fn undo_waits_for_its_swap() {
    let (server, locker) = start().await;
    let _ticket = detach(&locker, "a").await;
    let attempt = "overlay(owner::text PLACING '1' FROM 36)::uuid";
    let ticket = server.sql("SELECT owner FROM quorumlock.locks");
    let undo = server.sql(&format!(
        "SELECT format('SELECT quorumlock.undo(%L, %L, %L, 9000000000000)', name, {attempt}, owner) FROM quorumlock.locks"
    ));
    let (swapping, undoing) = (server.connect().await, server.connect().await);
    let swap = format!(
        "BEGIN; SELECT quorumlock.resume(name, {attempt}, 'x', 60000, owner, deployment, epoch)
        FROM quorumlock.locks, quorumlock.origin()"
    );
    swapping.batch_execute(&swap).await.unwrap();
    let commit = async {
        let blocked = "SELECT count(*) FROM pg_locks WHERE NOT granted";
        eventually_async("the undo to wait", LIMIT, || server.sql(blocked) != "0").await;
        swapping.batch_execute("COMMIT").await
    };
    tokio::try_join!(undoing.batch_execute(&undo), commit).unwrap();
    assert_eq!(server.sql("SELECT owner FROM quorumlock.locks"), ticket);
}

#[tokio::test]
async fn swap_is_refused_after_its_undo() {
    let (server, locker) = start().await;
    let ticket = detach(&locker, "a").await;
    let attempt = "overlay(owner::text PLACING '1' FROM 36)::uuid";
    server.sql(&format!("SELECT quorumlock.undo(name, {attempt}, owner, 1) FROM quorumlock.locks"));
    let swap = format!(
        "SELECT quorumlock.resume(name, {attempt}, 'x', 60000, owner, deployment, epoch)
        FROM quorumlock.locks, quorumlock.origin()"
    );
    assert_eq!(server.sql(&swap), "gone");
    drop(locker.resume(&ticket).await.unwrap());
}

#[tokio::test]
async fn late_copy_of_a_grant_keeps_the_token_and_shortens_nothing() {
    let (server, locker) = start().await;
    let locker = locker.with_options(ttl(10).without_renewal());
    let ticket = detach(&locker, "resumed").await;
    let resumed = locker.resume(&ticket).await.unwrap();
    assert!(locker.holder("resumed").await.unwrap().unwrap().remaining() <= 10 * SECOND);
    let acquired = locker.acquire_fenced("acquired").await.unwrap();
    for (name, mut guard, call) in [
        ("resumed", resumed, "resume(name, owner, identity, 10000, owner, deployment, epoch)"),
        ("acquired", acquired, "acquire(name, owner, identity, 10000, false, NULL)"),
    ] {
        guard.extend(60 * SECOND).await.unwrap();
        let row = format!("quorumlock.locks WHERE name = 'quorumlock:lock:{name}'");
        let lease = || server.sql(&format!("SELECT token, expires_at, ttl_ms FROM {row}"));
        let before = lease();
        let reply =
            server.sql(&format!("SELECT quorumlock.{call} FROM quorumlock.origin(), {row}"));
        assert_eq!(reply, format!("granted {}", before.split('|').next().unwrap()));
        assert_eq!(lease(), before, "{call}");
    }
}
