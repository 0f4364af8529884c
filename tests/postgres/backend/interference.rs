//! Calls that share a row or a connection must not make each other fail.

use super::*;

#[tokio::test]
async fn contenders_do_not_block_the_renewal_of_the_holder() {
    let (server, locker) = start().await;
    let guard: LockGuard = locker.acquire_with("a", ttl(5).renew_every(SECOND / 4)).await.unwrap();
    let contender: Client = server.connect().await;
    let claim: &str = "'quorumlock:lock:a', md5('contender')::uuid";
    // The open transaction stands for a batch that waits for another row or for its commit.
    let calls: String = format!(
        "BEGIN; SELECT quorumlock.acquire({claim}, '', 1000, true, NULL);
         SELECT quorumlock.release({claim}); SELECT quorumlock.read_record({claim}, 1, 'job')"
    );
    contender.batch_execute(&calls).await.unwrap();
    renewed(&guard).await;
    renewed(&guard).await;
}

#[tokio::test]
async fn release_finds_a_waiter_whose_ticket_is_still_committing() {
    let (server, locker) = start().await;
    let guard: LockGuard = locker.acquire("a").await.unwrap();
    let (waiter, holder): (Client, Client) = (server.connect().await, server.connect().await);
    let enqueue: &str = "BEGIN;
        SELECT quorumlock.acquire('quorumlock:lock:a', repeat('7', 32)::uuid, '', 1000, true, NULL);
        UPDATE quorumlock.waiters SET expires_at = 'infinity'";
    waiter.batch_execute(enqueue).await.unwrap();
    let release: String =
        format!("SELECT quorumlock.release('quorumlock:lock:a', '{}')", guard.owner_id());
    let (row, ()) = tokio::join!(holder.query_one(&release, &[]), async {
        until_rows(&server, 1, "pg_stat_activity WHERE wait_event_type = 'Lock'").await;
        waiter.batch_execute("COMMIT").await.unwrap();
    });
    assert_eq!(row.unwrap().get::<_, &str>(0), "released 77777777");
}

#[tokio::test]
async fn waiters_for_a_blocked_row_do_not_starve_other_names() {
    let (server, locker) = start().await;
    let _expiring: LockGuard = locker.acquire_with("a", ttl(2)).await.unwrap();
    let admin: Client = server.connect().await;
    admin.batch_execute("BEGIN; SELECT FROM quorumlock.locks FOR UPDATE").await.unwrap();
    until_rows(&server, 0, "quorumlock.holders").await;
    let blocked = join_all((0..100).map(|_: u32| locker.try_acquire("a")));
    let others = try_join_all((0..12).map(async |index: u32| {
        locker.try_acquire(&index.to_string()).await.unwrap().release().await
    }));
    let (blocked, others) = timeout(LIMIT, async { tokio::join!(blocked, others) }).await.unwrap();
    others.unwrap();
    for result in blocked {
        let error: String = result.unwrap_err().to_string();
        assert!(error.contains("lock timeout"), "{error}");
    }
}

#[tokio::test]
async fn short_lease_does_not_wait_for_the_timeout_of_another_call() {
    for shares_the_batch in [false, true] {
        let server: Postgres = Postgres::start();
        let proxy: Proxy = Proxy::start(server.port());
        // On the test's thread, calls that start together share a batch.
        let locker: Locker = builder(&url_of(proxy.port()))
            .runtime(tokio::runtime::Handle::current())
            .connect()
            .await
            .unwrap();
        let mut long: LockGuard = locker.acquire_with("long", ttl(60)).await.unwrap();
        let mut short: LockGuard = locker.acquire_with("short", ttl(3)).await.unwrap();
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
                eventually("a lost request", || proxy.swallowed_bytes() > 0).await;
                proxy.pass();
            }
        );
        assert!(!extended.is_err_and(|error| error.is_lost()));
    }
}
