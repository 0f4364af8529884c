//! Calls that share a row or a connection must not make each other fail.

use super::*;

#[tokio::test]
async fn contenders_do_not_block_the_renewal_of_the_holder() {
    let (server, locker) = start().await;
    let guard = locker.with_options(ttl(5).renew_every(SECOND / 4)).acquire("a").await.unwrap();
    let contender = server.connect().await;
    let claim = "'quorumlock:lock:a', md5('contender')::uuid";
    // The open transaction stands for a batch that waits for another row or for its commit.
    let calls = format!(
        "BEGIN; SELECT quorumlock.acquire({claim}, '', 1000, true, NULL);
         SELECT quorumlock.release({claim}); SELECT quorumlock.read_record({claim}, 1, 'job')"
    );
    contender.batch_execute(&calls).await.unwrap();
    renewed(&guard).await;
    renewed(&guard).await;
}

#[tokio::test]
async fn release_finds_a_waiter_whose_position_is_still_committing() {
    let (server, locker) = start().await;
    let guard = locker.acquire("a").await.unwrap();
    let (waiter, holder) = (server.connect().await, server.connect().await);
    let enqueue = "BEGIN;
        SELECT quorumlock.acquire('quorumlock:lock:a', repeat('7', 32)::uuid, '', 1000, true, NULL);
        UPDATE quorumlock.waiters SET expires_at = 'infinity'";
    waiter.batch_execute(enqueue).await.unwrap();
    let release = format!("SELECT quorumlock.release('quorumlock:lock:a', '{}')", guard.owner_id());
    let (row, ()) = tokio::join!(holder.query_one(&release, &[]), async {
        until_rows(&server, 1, "pg_stat_activity WHERE wait_event_type = 'Lock'").await;
        waiter.batch_execute("COMMIT").await.unwrap();
    });
    assert_eq!(row.unwrap().get::<_, &str>(0), "released 77777777");
}

#[tokio::test]
#[ignore = "slow"]
async fn waiters_for_a_blocked_row_do_not_starve_other_names() {
    let server = Postgres::start();
    let locker = connect(server.port()).await;
    let _expiring = locker.with_options(ttl(2)).acquire("a").await.unwrap();
    let admin = server.connect().await;
    admin.batch_execute("BEGIN; SELECT FROM quorumlock.locks FOR UPDATE").await.unwrap();
    until_rows(&server, 0, "quorumlock.holders").await;
    let blocked = join_all((0..100).map(|_: u32| locker.try_acquire("a")));
    let others = try_join_all((0..12).map(async |index: u32| {
        locker.try_acquire(&index.to_string()).await.unwrap().release().await
    }));
    let (blocked, others) = timeout(LIMIT, async { tokio::join!(blocked, others) }).await.unwrap();
    others.unwrap();
    for result in blocked {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("lock timeout"), "{error}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn short_lease_does_not_wait_for_the_timeout_of_another_call() {
    for shares_the_batch in [false, true] {
        let server = Postgres::start();
        let proxy = Proxy::start(server.port());
        // On the test's thread, calls that start together share a batch.
        let locker = builder(&url_of(proxy.port()))
            .runtime(tokio::runtime::Handle::current())
            .connect()
            .await
            .unwrap();
        let mut long = locker.with_options(ttl(60)).acquire("long").await.unwrap();
        let mut short = locker.with_options(ttl(3)).acquire("short").await.unwrap();
        proxy.drop_requests();
        let (extended, (), ()) = tokio::join!(
            long.extend(60 * SECOND),
            async {
                if shares_the_batch {
                    short.extend(3 * SECOND).await.unwrap();
                }
                renewed(&short).await;
            },
            async {
                eventually_async("a lost request", LIMIT, || proxy.swallowed_bytes() > 0).await;
                proxy.pass();
            }
        );
        assert!(!extended.is_err_and(|error| error.is_lost()));
    }
}

#[tokio::test]
async fn unrelated_warning_does_not_fail_a_call() {
    let (server, locker) = start().await;
    // Has the code of the wraparound warning, which an interrupted replication wait shares.
    server.sql(
        "CREATE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN RAISE WARNING 'database must be vacuumed'; RETURN NULL; END $$;
         CREATE TRIGGER warn AFTER UPDATE ON quorumlock.locks EXECUTE FUNCTION warn()",
    );
    let mut guard = locker.try_acquire("a").await.unwrap();
    guard.extend(60 * SECOND).await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn holders_are_read_in_pages() {
    const COUNT: usize = 4_000;
    let server = Postgres::with_settings(&["shared_preload_libraries=pg_stat_statements"]);
    let locker = connect(server.port()).await;
    server.sql(&format!(
        "CREATE EXTENSION pg_stat_statements;
         INSERT INTO quorumlock.locks (name, owner, identity, token, expires_at)
         SELECT ('quorumlock:lock:' || i)::bytea, md5(i::text)::uuid, i::text::bytea, 1, now() + interval '1 h'
         FROM generate_series(1, {COUNT}) i"
    ));
    let holders = locker.holders().await.unwrap();
    assert_eq!(holders.len(), COUNT);
    assert!(holders.iter().all(|(name, holder)| *name == holder.identity()));
    let reads = "SELECT sum(calls) FROM pg_stat_statements WHERE query LIKE '%quorumlock.holders%'";
    // Each of the three connections has a partial page.
    assert!(server.sql(reads).parse::<usize>().unwrap() <= COUNT / 1_000 + 3);
    let labels = "SELECT count(*) FROM pg_stat_statements WHERE query LIKE '%/* quorumlock%'";
    assert_eq!(server.sql(labels), "0");
}
