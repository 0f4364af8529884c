//! Bursts of acquisitions queue locally and do not affect held locks.

use futures::{FutureExt, future::join_all};
use tokio::{task::JoinSet, time::timeout};

use super::{mock::Mock, *};

/// Long enough for a burst in a debug build on a busy machine.
const PATIENT: LockOptions = LockOptions::new().wait_timeout(Duration::from_mins(5));

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn five_thousand_concurrent_acquires_succeed_on_few_connections() {
    let etcds = Etcds::start(1);
    let (locker, proxy) = connect_by_proxy(&etcds).await;
    let guards = hold(&locker, 20).await;
    let mut tasks = JoinSet::new();
    for index in 0..5_000 {
        let locker = locker.clone();
        tasks.spawn(async move {
            locker
                .with_options(PATIENT)
                .acquire(&index.to_string())
                .await
                .unwrap()
                .release()
                .await
                .unwrap();
        });
    }
    while !tasks.is_empty() {
        sleep(MS(10)).await;
        std::iter::from_fn(|| tasks.try_join_next()).for_each(Result::unwrap);
        assert!(proxy.connections() < 50, "{} connections", proxy.connections());
    }
    wait_for_renewal(&guards).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn waiters_beyond_eight_per_name_queue_locally() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let guards = hold(&locker, 1).await;
    let mut tasks = JoinSet::new();
    for _ in 0..150 {
        let locker = locker.clone();
        tasks.spawn(async move {
            locker.with_options(PATIENT).acquire("held-0").await.unwrap().release().await.unwrap();
        });
    }
    wait_for_renewal(&guards).await;
    assert!(keys(&mut client).await.len() <= 9);
    wait_for_keys(&mut client, 9).await;
    let brief = LockOptions::new().wait_timeout(MS(50));
    assert!(locker.with_options(brief).acquire("held-0").await.unwrap_err().is_contended());
    locker.acquire("other").await.unwrap().release().await.unwrap();
    drop(guards);
    tasks.join_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn waiter_that_gets_no_turn_in_an_overload_names_it() {
    let etcds = Etcds::start(1);
    let mock = Mock::start(&etcds).await;
    let locker = open([mock.url()]).await.unwrap();
    let _guard = locker.acquire("hot").await.unwrap();
    let mut ahead = JoinSet::new();
    for locker in vec![locker.clone(); 8] {
        ahead.spawn(async move { locker.with_options(PATIENT).acquire("hot").await });
    }
    wait_for_keys(&mut observer(&etcds).await, 9).await;

    // The throttle measures only the lease grants.
    mock.delay("LeaseGrant", MS(1_500));
    let impatient = locker.with_options(LockOptions::new().wait_timeout(MS(50)));
    let names_the_overload = async {
        loop {
            drop(locker.with_options(PATIENT).acquire("other").await);
            let error = impatient.acquire("hot").await.unwrap_err();
            if error.to_string().contains("overloaded") {
                break error;
            }
        }
    };
    let error = timeout(LIMIT, names_the_overload).await.expect("no error named the overload");
    assert!(error.is_no_quorum(), "{error}");
    assert!(ahead.try_join_next().is_none(), "a waiter gave up its turn");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn short_waits_on_a_frozen_member_report_no_holder() {
    let etcds = Etcds::start(1);
    let (locker, _proxy) = connect_by_proxy(&etcds).await;
    let locker = locker.with_options(LockOptions::new().wait_timeout(MS(100)));
    etcds.freeze(0);

    for result in join_all((0..20).map(|_| locker.acquire("free"))).await {
        let error = result.unwrap_err();
        assert!(error.is_no_quorum(), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn release_overtakes_queued_acquires() {
    let etcds = Etcds::start(1);
    let (locker, proxy) = connect_by_proxy(&etcds).await;
    let guard = locker.acquire("r").await.unwrap();
    proxy.delay(MS(200));
    let names: Vec<String> = (0..1_000).map(|index: u32| index.to_string()).collect();
    let mut burst: Vec<_> = names.iter().map(|name| Box::pin(locker.acquire(name))).collect();
    for acquire in &mut burst {
        assert!(tokio::task::unconstrained(acquire).now_or_never().is_none());
    }
    guard.release().await.unwrap();
    assert!(etcds.calls(0, "LeaseGrant") < 500);
    // Futures that are no longer polled must not keep their capacity.
    proxy.pass();
    locker.acquire("r").await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn acquisitions_pause_while_renewals_are_backlogged() {
    let etcds = Etcds::start(1);
    let (locker, proxy) = connect_by_proxy(&etcds).await;
    let options = ttl(30_000).renew_every(MS(2_000));
    let acquire =
        async |index: u32| locker.with_options(options).acquire(&index.to_string()).await.unwrap();
    let guards = join_all((0..300).map(acquire)).await;
    proxy.hold();
    while !locker.try_acquire("r").await.unwrap_err().to_string().contains("overloaded") {
        assert!(guards[0].remaining() > MS(10_000), "acquisitions were never paused");
    }
    proxy.cut_and_pass();
    locker.acquire("r").await.unwrap().release().await.unwrap();
    wait_for_renewal(&guards).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn queued_acquisitions_stop_when_renewals_leave_no_room() {
    let etcds = Etcds::start(1);
    let (locker, proxy) = connect_by_proxy(&etcds).await;
    proxy.delay(MS(50));
    support::headroom::assert_burst_is_cut_short(&locker, 1_500).await;
}
