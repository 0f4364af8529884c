//! Delayed, dropped and blocked connections.

use std::{assert_matches, sync::mpsc};

use tokio::{runtime::Handle, time};

use super::*;

#[tokio::test]
#[ignore = "slow"]
async fn frozen_client_blocks_others_only_until_its_leases_expire() {
    let server = Postgres::start();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let proxy = Proxy::start(server.port());
    let frozen = builder(&url_of(proxy.port()))
        .ttl(2 * SECOND)
        .runtime(runtime.handle().clone())
        .connect()
        .await
        .unwrap();
    until_idle(&server, &frozen).await;
    let other = builder(&server.url()).node_timeout(GENEROUS_TIMEOUT).connect().await.unwrap();
    let old = frozen.acquire_fenced("a").await.unwrap();
    // The client freezes in the middle of a call that takes the mutex and a queue position.
    proxy.drop_replies();
    let _waiter = spawn_acquire(&frozen, "a");
    until_rows(&server, 1, "quorumlock.waiters").await;
    let (thaw, thawed) = mpsc::channel::<()>();
    runtime.spawn(async move { thawed.recv() });

    let new = other.acquire_fenced("a").await.unwrap();
    assert!(old.is_lost() && new.token() > old.token());
    proxy.cut_and_pass();
    drop(thaw);
    assert!(old.release().await.unwrap_err().is_lost());
    new.release().await.unwrap();
    runtime.shutdown_background();
}

#[tokio::test]
async fn validity_counts_from_before_the_request() {
    let (_server, proxy, locker) = start_with_proxy().await;
    proxy.delay(SECOND / 5);
    let guard = locker.with_options(ttl(10).renew_every(SECOND)).acquire("a").await.unwrap();
    assert!(guard.remaining() < SECOND * 96 / 10, "{guard:?}");
    renewed(&guard).await;
    assert!(guard.remaining() < SECOND * 96 / 10, "{guard:?}");
    drop(guard);
    let late = locker.with_options(LockOptions::new().ttl(SECOND / 5)).try_acquire("a").await;
    assert_matches!(late, Err(AcquireError::ValidityUsedUp { .. }));
}

#[tokio::test]
#[ignore = "slow"]
async fn lock_survives_refused_and_silently_dropped_connections() {
    let (_server, proxy, locker) = start_with_proxy().await;
    let guard = locker.with_options(ttl(5).renew_every(SECOND / 4)).acquire("a").await.unwrap();
    proxy.cut();
    assert!(!guard.at_risk().await.is_zero());
    proxy.pass();
    renewed(&guard).await;

    // The swallowed request leaves its connection waiting forever.
    proxy.drop_requests();
    guard.at_risk().await;
    proxy.pass();
    renewed(&guard).await;

    locker.holder("a").await.unwrap();
    proxy.cut_once();
    guard.release().await.unwrap();
    proxy.cut_once();
    drop(locker.try_acquire("a").await.unwrap());
}

#[tokio::test]
async fn cancelled_acquisition_is_released_after_its_call_ends() {
    let (server, proxy, locker) = start_with_proxy().await;
    proxy.drop_replies();
    let attempt = spawn_acquire(&locker, "a");
    until_rows(&server, 1, "quorumlock.holders").await;
    attempt.abort();
    attempt.await.unwrap_err();
    proxy.cut_and_pass();
    until_rows(&server, 0, "quorumlock.holders").await;

    // The grant is delayed before it locks the row, so a release on another connection would overtake it.
    let admin = server.connect().await;
    admin.batch_execute("BEGIN; LOCK quorumlock.marker").await.unwrap();
    timeout(SECOND / 5, locker.acquire("a")).await.unwrap_err();
    sleep(SECOND / 5).await;
    admin.batch_execute("COMMIT").await.unwrap();
    for _ in 0..20 {
        drop(locker.try_acquire("a").await.unwrap());
    }
}

#[tokio::test]
async fn repeated_grant_keeps_its_token_and_a_late_release_spares_the_next() {
    let (server, proxy, locker) = start_with_proxy().await;
    proxy.drop_replies();
    let attempt = spawn_acquire(&locker, "a");
    until_rows(&server, 1, "quorumlock.holders").await;
    let token = server.sql("SELECT token FROM quorumlock.holders");
    let waiter = spawn_acquire(&connect(server.port()).await, "a");
    until_rows(&server, 1, "quorumlock.waiters").await;
    proxy.cut_and_pass();
    let first = attempt.await.unwrap().unwrap();
    assert_eq!(server.sql("SELECT token FROM quorumlock.holders"), token);

    let late = format!("SELECT quorumlock.release('quorumlock:lock:a', '{}')", first.owner_id());
    drop(first);
    drop(waiter.await.unwrap().unwrap());
    let second = locker.acquire("a").await.unwrap();
    assert_eq!(server.sql(&late), "lost");
    second.release().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn blocked_calls_do_not_delay_renewals() {
    let server = Postgres::start();
    let locker = connect(server.port()).await;
    let short = locker.with_options(ttl(2));
    let guard = short.acquire("a").await.unwrap();
    let names: Vec<String> = (0..30).map(|index: u32| index.to_string()).collect();
    let _blocked = try_join_all(names.iter().map(|name| short.acquire(name))).await.unwrap();
    let admin = server.connect().await;
    admin
        .batch_execute(
            "BEGIN; SELECT pg_advisory_xact_lock(quorumlock.mutex(name))
             FROM quorumlock.locks WHERE name <> 'quorumlock:lock:a' FOR UPDATE",
        )
        .await
        .unwrap();
    let _waiters: Vec<JoinHandle<_>> =
        names.iter().map(|name| spawn_acquire(&locker, name)).collect();
    for _ in 0..4 {
        renewed(&guard).await;
    }
}

#[tokio::test]
async fn release_notifies_the_channel_of_the_direct_connection() {
    let (server, holder) = start().await;
    let direct = Proxy::start(server.port());
    let locker = builder(&server.url()).listen_url(url_of(direct.port())).connect().await.unwrap();
    until_rows(&server, 1, "pg_stat_activity WHERE query LIKE 'SET%LISTEN%' AND state = 'idle'")
        .await;
    assert_eq!(direct.open(), 1);
    let guard = holder.acquire("a").await.unwrap();
    let waiter = spawn_acquire(&locker, "a");
    until_rows(&server, 1, "quorumlock.waiters").await;
    direct.drop_replies();
    drop(guard);
    // The waiter succeeds even though its notification is lost.
    drop(waiter.await.unwrap().unwrap());
    eventually_async("the notification", LIMIT, || direct.swallowed_bytes() > 0).await;
    direct.cut_and_pass();
    eventually_async("a new connection", LIMIT, || direct.connections() > 1).await;
}

#[tokio::test]
async fn idle_connection_is_pinged() {
    let server = Postgres::start();
    // The client runs on this runtime, so that it follows the test's clock.
    let builder = builder(&url_of(server.port())).runtime(Handle::current());
    let locker = builder.connect().await.unwrap();
    // Opens every connection, because the one that runs the periodic sweep never needs a ping.
    for name in 0..20_u32 {
        locker.acquire(&name.to_string()).await.unwrap().release().await.unwrap();
    }
    time::pause();
    time::advance(15 * SECOND).await;
    time::resume();
    // A ping consists of the transaction prefix alone.
    let pings = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SET % = off'";
    eventually_async("a ping", LIMIT, || server.sql(pings) != "0").await;
}

#[tokio::test]
async fn failing_calls_do_not_cause_a_reconnection_storm() {
    const POOL_SIZE: u128 = 4;
    const RETRY_DELAY_MS: u128 = 50;
    let (_server, proxy, locker) = start_with_proxy().await;
    let (started, before) = (Instant::now(), proxy.connections());
    proxy.cut();
    for _ in 0..20 {
        locker.holder("a").await.unwrap_err();
    }
    let opened: u128 = (proxy.connections() - before).into();
    let allowed = POOL_SIZE * (started.elapsed().as_millis() / RETRY_DELAY_MS + 2);
    assert!((1..=allowed).contains(&opened), "{opened} connections, but the limit is {allowed}");
}

#[tokio::test]
#[ignore = "slow"]
async fn connection_is_replaced_after_a_timeout() {
    let (_server, proxy, locker) = start_with_proxy().await;
    proxy.stall_existing();
    locker.holder("a").await.unwrap_err();
    drop(locker.acquire("a").await.unwrap());
}
