//! Servers that are slow, or that fail every call or every write.

use std::pin::pin;

use quorumlock::ReleaseError;
use tokio::{runtime::Handle, time};

use super::*;

/// Longer than the request timeout.
const SLOW: Duration = Duration::from_millis(3_500);

/// Runs `action` whenever a transaction grants or renews a lock to an identity that matches `pattern`.
fn on_write(server: &Postgres, pattern: &str, action: &str) {
    server.sql(&format!(
        "CREATE FUNCTION act() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {action}; RETURN NULL; END $$;
         CREATE TRIGGER act AFTER UPDATE ON quorumlock.locks
         FOR EACH ROW WHEN (NEW.identity LIKE '{pattern}') EXECUTE FUNCTION act()"
    ));
}

#[tokio::test]
#[ignore = "slow"]
async fn lock_survives_replies_that_outlast_the_request_timeout() {
    let server = Postgres::start();
    let proxy = Proxy::start(server.port());
    let locker = builder(&url_of(proxy.port())).renew_every(SECOND / 10).connect().await.unwrap();
    let guard = locker.acquire("a").await.unwrap();
    renewed(&guard).await;
    proxy.delay(SLOW / 2);
    // The first reply may already have been on its way.
    guard.at_risk().await;
    renewed(&guard).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn crowd_on_a_server_that_has_just_frozen_sees_no_contention() {
    let server = Postgres::start();
    crate::support::timing::assert_meets_deadline(async || {
        let locker = builder(&server.url()).wait_timeout(5 * SECOND).connect().await.unwrap();
        server.freeze();
        let results = join_all((0..300).map(|_| locker.acquire("free"))).await;
        server.thaw();
        let mut errors = results.into_iter().map(Result::unwrap_err);
        errors.find(|error| !error.is_no_quorum()).map_or(Ok(()), |error| Err(error.to_string()))
    })
    .await;
}

#[tokio::test]
async fn lock_that_expires_while_its_release_waits_is_not_reported_as_lost() {
    let (server, proxy, locker) = start_with_proxy().await;
    crate::support::timing::assert_meets_deadline(async || {
        let guard = locker.with_options(ttl(2)).acquire("a").await.map_err(|e| e.to_string())?;
        proxy.hold_requests();
        let expire = async {
            until_rows(&server, 0, "quorumlock.holders").await;
            proxy.pass();
        };
        let (released, ()) = tokio::join!(biased; guard.release(), expire);

        // A timeout is also unconfirmed.
        let result = format!("{released:?}");
        let is_unconfirmed = matches!(released, Err(ReleaseError::Unconfirmed { .. }));
        if is_unconfirmed && result.contains("no such key") { Ok(()) } else { Err(result) }
    })
    .await;
}

#[tokio::test]
async fn overdue_renewal_keeps_its_connection_until_another_is_open() {
    let (server, _) = start().await;
    let proxy = Proxy::start(server.port());
    let url = add_app(&server).replace(&server.port().to_string(), &proxy.port().to_string());
    let locker = builder(&url).renew_every(SECOND / 10).connect().await.unwrap();
    let long = locker.acquire("long").await.unwrap();
    let short = locker.with_options(ttl(2)).acquire("short").await.unwrap();
    server.sql("ALTER ROLE app CONNECTION LIMIT 0");
    proxy.hold();
    short.lost().await;
    proxy.pass();
    renewed(&long).await;
}

#[tokio::test]
async fn client_that_cannot_connect_for_acquisitions_is_not_ready() {
    let (server, _) = start().await;
    let locker = builder(&add_app(&server)).connect().await.unwrap();
    server.sql("ALTER ROLE app CONNECTION LIMIT 0");
    // Only some of the connections are open.
    let names: Vec<String> = (0..20).map(|index: u32| index.to_string()).collect();
    let results = join_all(names.iter().map(|name| locker.try_acquire(name))).await;
    assert!(results.iter().any(Result::is_err));
    let state = || locker.nodes().remove(0).state.to_string();
    eventually_async("the cause", LIMIT, || state().contains("too many connections")).await;
    assert!(!locker.is_ready());
    server.sql("ALTER ROLE app CONNECTION LIMIT -1");
    eventually_async("readiness", LIMIT, || locker.is_ready()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn slow_probe_keeps_the_connection_for_renewals() {
    let (server, _) = start().await;
    let proxy = Proxy::start(server.port());
    let observer = builder(&url_of(proxy.port())).inspect_only().connect().await.unwrap();
    let connections = proxy.connections();
    proxy.hold();
    eventually_async("a timeout", LIMIT, || observer.nodes()[0].state == NodeState::Unresponsive)
        .await;
    proxy.pass();
    eventually_async("readiness", LIMIT, || observer.is_ready()).await;
    assert_eq!(proxy.connections(), connections);
}

#[tokio::test]
async fn probe_may_take_the_node_timeout() {
    let (server, _) = start().await;
    server.sql(
        "ALTER FUNCTION quorumlock.probe RENAME TO fast;
         CREATE FUNCTION quorumlock.probe(boolean, boolean, bigint, bigint) RETURNS text LANGUAGE sql
         AS 'SELECT quorumlock.fast($1, $2, $3, $4) FROM pg_sleep(2.2)'",
    );
    let locker = builder(&server.tcp_url()).node_timeout(LIMIT).connect().await.unwrap();
    assert!(locker.is_ready());
}

#[tokio::test]
async fn candidate_whose_grants_are_unusable_gives_way() {
    let (server, standby) = start().await;
    let slow =
        builder(&server.tcp_url()).identity("slow").wait_timeout(HOUR).connect().await.unwrap();
    // Each reply arrives after the client's validity has ended, but the server keeps the lease.
    on_write(
        &server,
        "slow",
        "PERFORM pg_sleep(0.3); UPDATE quorumlock.locks SET identity = 'late', expires_at = now() + interval '1 h'",
    );
    let slow = slow.with_options(LockOptions::new().ttl(SECOND / 4));
    let candidate = spawn_acquire(&slow, "a");
    until_rows(&server, 1, "quorumlock.holders").await;
    let _guard = standby.acquire("a").await.unwrap();
    assert!(!candidate.is_finished());
}

#[tokio::test]
async fn server_that_rejects_every_grant_is_unwritable_until_a_write_succeeds() {
    let (server, locker) = start().await;
    on_write(&server, "%", "RAISE 'no space left' USING ERRCODE = 'disk_full'");
    locker.try_acquire("a").await.unwrap_err();
    let state = || locker.nodes().remove(0).state;
    eventually_async(
        "the cause",
        LIMIT,
        || matches!(state(), NodeState::Unwritable { why } if why.contains("no space")),
    )
    .await;
    server.sql("DROP FUNCTION act CASCADE");
    eventually_async("readiness", LIMIT, || locker.is_ready()).await;
    assert_eq!(server.sql("SELECT count(*) FROM quorumlock.holders"), "0");

    server.sql("ALTER SYSTEM SET default_transaction_read_only = on");
    server.sql("SELECT pg_reload_conf()");
    eventually_async("the reload", LIMIT, || server.sql("SHOW transaction_read_only") == "on")
        .await;
    locker.try_acquire("a").await.unwrap_err();
    eventually_async("a read-only server", LIMIT, || !locker.is_ready()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn long_outage_causes_at_most_three_connections_per_second() {
    let server = Postgres::start();
    let proxy = Proxy::start(server.port());
    // The client runs on this runtime, so that it follows the test's clock.
    let builder = builder(&url_of(proxy.port())).runtime(Handle::current()).wait_timeout(HOUR);
    let locker = builder.connect().await.unwrap();
    let names: Vec<String> = (0..40).map(|index: u32| index.to_string()).collect();
    let guards = try_join_all(names.iter().map(|name| locker.acquire(name))).await.unwrap();
    proxy.cut();
    drop(guards);
    let mut waiters = pin!(try_join_all(names.iter().map(|name| locker.acquire(name))));
    // Leaves real time for the I/O between the steps.
    let pass = async |seconds: u32| {
        for _ in 0..seconds * 10 {
            time::pause();
            time::advance(SECOND / 10).await;
            time::resume();
            sleep(SECOND / 200).await;
        }
    };
    let measure = async {
        pass(12).await;
        let (started, before) = (Instant::now(), proxy.connections());
        pass(20).await;
        (proxy.connections() - before, started.elapsed().as_secs())
    };
    let (opened, seconds) = tokio::select! {
        result = &mut waiters => panic!("{result:?}"),
        measured = measure => measured,
    };
    assert!((1..=3 * seconds).contains(&opened), "{opened} connections in {seconds} s");
    proxy.pass();
    timeout(LIMIT, waiters).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn calls_that_time_out_in_the_clients_queue_name_the_overload() {
    let server = Postgres::start();
    let proxy = Proxy::start(server.port());
    let locker = Locker::builder().urls(&url_of(proxy.port())).new_fleet().connect().await.unwrap();
    proxy.delay(Duration::from_millis(250));

    let results = join_all((0..2_000).map(|_| locker.holder("r"))).await;
    // A call that is sent just before its deadline times out instead.
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    let overloads = errors.iter().filter(|error| error.to_string().contains("overloaded")).count();
    assert!(overloads > 0, "{:?}", errors.last());
}

#[tokio::test]
#[ignore = "slow"]
async fn waiters_that_are_not_polled_do_not_block_a_free_lock() {
    let (_server, locker) = start().await;
    let guard = locker.acquire("a").await.unwrap();
    let mut idle = Box::pin(join_all((0..200).map(|_| locker.acquire("a"))));
    assert!(timeout(SECOND / 10, &mut idle).await.is_err());

    guard.release().await.unwrap();
    drop(timeout(LIMIT, locker.acquire("a")).await.unwrap().unwrap());
}

#[tokio::test]
#[ignore = "slow"]
async fn short_waits_on_a_frozen_server_report_no_holder() {
    let (server, locker) = start().await;
    let locker = locker.with_options(LockOptions::new().wait_timeout(SECOND / 10));
    server.freeze();

    for result in join_all((0..20).map(|_| locker.acquire("free"))).await {
        let error = result.unwrap_err();
        assert!(error.is_no_quorum(), "{error}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn call_that_names_the_overload_has_not_run() {
    let (server, locker) = start().await;
    let proxy = Proxy::start(server.port());
    let operator = Locker::open(&url_of(proxy.port())).await.unwrap();
    let holder = locker.with_options(ttl(60));
    let names: Vec<_> = (0..2_000).map(|index| format!("name{index}")).collect();
    let _guards =
        join_all(names.iter().map(async |name| holder.acquire(name).await.unwrap())).await;
    let holders = operator.holders().await.unwrap();

    // Each connection has a batch in flight when the callers time out.
    proxy.delay(Duration::from_millis(600));
    let results =
        join_all(holders.iter().map(|(name, holder)| operator.force_release(name, holder))).await;
    proxy.delay(Duration::ZERO);

    let mut overloaded = 0;
    for ((name, _), result) in holders.iter().zip(results) {
        if result.is_err_and(|error| error.to_string().contains("overloaded")) {
            assert!(operator.holder(name).await.unwrap().is_some(), "{name} was released");
            overloaded += 1;
        }
    }
    assert!(overloaded > 0);
}
