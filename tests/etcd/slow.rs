//! A cluster that replies slowly is still used.

use quorumlock::{NodeFailure, NodeOutcome, ReleaseError};

use super::{mock::Mock, *};
use crate::support::{eventually, timing::assert_meets_deadline};

#[tokio::test(flavor = "multi_thread")]
async fn single_attempt_waits_for_a_slow_write() {
    let etcds = Etcds::start(1);
    let mock = Mock::start(&etcds).await;
    let locker = open([mock.url()]).await.unwrap();
    mock.delay("Txn", MS(1_500));
    let _guard = locker.try_acquire("r").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn slow_member_stays_ready_and_gets_no_duplicates() {
    assert_meets_deadline(async || {
        let etcds = Etcds::start(1);
        let mock = Mock::start(&etcds).await;
        for method in ["Range", "Status", "Txn"] {
            mock.delay(method, MS(1_200));
        }
        let url = mock.url().replace("http", "etcd");
        let locker = Locker::builder().urls(&url).connect_lazy().unwrap();
        eventually("the first probe", LIMIT, || locker.is_ready());
        locker.holder("r").await.unwrap();
        // A failure triggers the next probe.
        mock.refuse("LeaseGrant", 14, "unavailable");
        let probes = mock.calls("Status");
        locker.try_acquire("r").await.unwrap_err();
        while mock.calls("Status") == probes && locker.is_ready() {
            sleep(MS(10)).await;
        }
        let (is_ready, reads) = (locker.is_ready(), mock.calls("Txn"));
        (is_ready && reads == 1).then_some(()).ok_or(format!("ready: {is_ready}, reads: {reads}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn hung_member_is_awaited_once_and_the_error_reports_that_time() {
    let etcds = Etcds::start(1);
    assert_meets_deadline(async || {
        let mock = Mock::start(&etcds).await;
        let locker = open([mock.url()]).await.unwrap();
        for method in ["LeaseGrant", "Range"] {
            mock.delay(method, LIMIT);
        }
        let waiting = locker.with_options(LockOptions::new().wait_timeout(MS(3_000)));
        let readiness = async {
            while locker.is_ready() {
                sleep(MS(10)).await;
            }
            locker.wait_until_ready().await.unwrap_err()
        };
        let (acquired, unready) = tokio::join!(waiting.acquire("r"), readiness);
        let error = acquired.unwrap_err();
        for message in [error.to_string(), unready.to_string()] {
            assert!(!message.contains("node_timeout"), "{message}");
        }
        let outcome = &error.nodes().unwrap().as_slice()[0].outcome;
        let NodeOutcome::Failed(NodeFailure::Timeout { after }) = outcome else {
            panic!("{error}")
        };
        (MS(5_000)..MS(6_000)).contains(after).then_some(()).ok_or(error.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_that_expire_while_their_releases_queue_are_not_reported_as_lost() {
    let etcds = Etcds::start(1);
    let (locker, proxy) = connect_by_proxy(&etcds).await;
    let mut client = observer(&etcds).await;
    assert_meets_deadline(async || {
        // Only 64 releases are in flight. Those are repeated, so they ignore a missing key.
        let guards = hold(&locker.with_options(ttl(3_000)), 70).await;
        proxy.hold_requests();
        let release_all = futures::future::join_all(guards.into_iter().map(LockGuard::release));
        let expire = async {
            wait_for_keys(&mut client, 0).await;
            proxy.pass();
        };
        let (results, ()) = tokio::join!(biased; release_all, expire);

        // A timeout is also unconfirmed.
        let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        let text = format!("{errors:?}");
        let is_lost = errors.iter().any(ReleaseError::is_lost);
        if !is_lost && text.contains("no such key") { Ok(()) } else { Err(text) }
    })
    .await;
}
