//! Tokens, TTL limits, cleanup and load.

use std::{assert_matches, cell::Cell};

use quorumlock::{ExtendError, OptionsError};

use super::*;

#[tokio::test]
async fn tokens_increase_from_the_floor_while_rows_are_swept() {
    const AHEAD_OF_THE_CLOCK: u64 = 8_000_000_000_000_000;
    let (server, _locker) = start().await;
    server.sql(&format!("UPDATE quorumlock.settings SET token_floor = {AHEAD_OF_THE_CLOCK}"));
    let last = Cell::new(FencingToken::new(AHEAD_OF_THE_CLOCK));
    for clients in [1, 4] {
        join_all((0..clients).map(async |_: u32| {
            let (locker, admin) = (connect(server.port()).await, server.connect().await);
            for _ in 0..25 {
                let guard = locker.acquire_fenced("a").await.unwrap();
                assert!(last.replace(guard.token()) < guard.token());
                guard.release().await.unwrap();
                admin.batch_execute("SELECT quorumlock.sweep()").await.unwrap();
            }
        }))
        .await;
    }
    server.sql("INSERT INTO quorumlock.records SELECT int4send(n), '', 'epoch' FROM generate_series(1, 9000) n");
    let _sweeper = connect(server.port()).await;
    until_rows(&server, 0, "quorumlock.records").await;
    until_rows(&server, 0, "quorumlock.locks").await;
}

#[tokio::test]
async fn server_limits_the_ttl_and_never_shortens_or_revives_a_lease() {
    let server = Postgres::start();
    let locker = builder(&server.url()).max_ttl(HOUR).connect().await.unwrap();
    let error = locker.with_options(ttl(61)).acquire("a").await.unwrap_err();
    assert!(!error.is_retryable() && error.to_string().contains("max_ttl_ms"), "{error}");
    let mut guard = locker.acquire("a").await.unwrap();
    let expected = OptionsError::TtlExceedsDatabaseLimit { ttl: HOUR, max_ttl: 60 * SECOND };
    assert_matches!(guard.extend(HOUR).await, Err(ExtendError::Options(error)) if error == expected);
    guard.extend(SECOND).await.unwrap();
    assert!(locker.holder("a").await.unwrap().unwrap().remaining() > SECOND);

    let renewing =
        locker.with_options(ttl(60).renew_every(SECOND / 10)).acquire("b").await.unwrap();
    server.sql("UPDATE quorumlock.locks SET expires_at = now()");
    assert!(guard.extend(SECOND).await.unwrap_err().is_lost());
    timeout(LIMIT, renewing.lost()).await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn ten_thousand_locks_are_renewed_over_five_connections() {
    let server = Postgres::start();
    server.sql("CREATE USER app CONNECTION LIMIT 5; GRANT CREATE ON DATABASE postgres TO app");
    let url = server.tcp_url().replace("quorumlock", "app");
    let locker = builder(&url)
        .listen_url(&url)
        .ttl(20 * SECOND)
        .renew_every(3 * SECOND)
        .connect()
        .await
        .unwrap();
    let tasks: Vec<JoinHandle<_>> =
        (0..10_000).map(|index: u32| spawn_acquire(&locker, &index.to_string())).collect();
    let mut guards = Vec::new();
    for task in tasks {
        guards.push(task.await.unwrap().unwrap());
    }
    let latest = server.sql("SELECT max(expires_at) FROM quorumlock.locks");
    until_rows(&server, 10_000, &format!("quorumlock.locks WHERE expires_at > '{latest}'")).await;
    assert!(!guards.iter().any(LockGuard::is_lost));
    assert_eq!(locker.holders().await.unwrap().len(), 10_000);
    drop(guards);
    until_rows(&server, 0, "quorumlock.holders").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn waiters_of_the_largest_semaphore_keep_their_positions() {
    let (server, holder) = start().await;
    let other = connect(server.port()).await;
    let slots = (1..=512).map(async |slot: u32| holder.acquire(&format!("s#{slot}")).await);
    let mut held = try_join_all(slots).await.unwrap();
    let free_one = async {
        until_rows(&server, 512, "quorumlock.waiters WHERE expires_at > now()").await;
        held.pop().unwrap().release().await.unwrap();
    };
    let (permit, ()) = tokio::join!(other.permit("s", 512), free_one);
    assert_eq!(permit.unwrap().resource(), "s#512");
    until_rows(&server, 0, "quorumlock.waiters").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn queued_acquisitions_stop_when_renewals_leave_no_room() {
    let (_server, proxy, locker) = start_with_proxy().await;
    proxy.delay(SECOND / 8);
    crate::support::headroom::assert_burst_is_cut_short(&locker, 3_000).await;
}

#[tokio::test]
async fn age_includes_the_wait_and_is_unknown_for_earlier_clients() {
    let (server, locker) = start().await;
    let age = async || locker.holder("a").await.unwrap().unwrap().requested_ago();

    let first = locker.acquire("a").await.unwrap();
    let (_second, ()) = tokio::join!(async { locker.acquire("a").await.unwrap() }, async {
        sleep(SECOND).await;
        drop(first);
    });
    // The margin covers an error in the client's sample of the server's clock.
    assert!(age().await > Some(SECOND / 2));

    // The random ID of an earlier client happens to have the current time where a dated ID has it.
    server.sql(
        "UPDATE quorumlock.locks SET owner =
            ('12345678' || to_hex(date_part('epoch', now())::bigint) || 'b000000000000001')::uuid",
    );
    assert_eq!(age().await, None);
}
