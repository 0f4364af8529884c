//! A revoked lock stays blocked after its holder has noticed, because work can take a while to stop.

use quorumlock::Once;
use tokio::time::timeout;

use super::*;

async fn revoke(operator: &Locker) {
    let holder = operator.holder("r").await.unwrap().unwrap();
    operator.revoke("r", &holder).await.unwrap();
}

async fn assert_still_revoked(holder: Locker, operator: &Locker) {
    // This waits for the holder's background releases.
    holder.shutdown().await;
    assert!(operator.holder("r").await.unwrap().is_some_and(|holder| holder.is_revoked()));
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_key_outlasts_the_guard() {
    let etcds = Etcds::start(1);
    let operator = connect(&etcds).await;
    let builder = Locker::builder().urls(&url_list(&etcds)).ttl(3 * LIMIT).renew_every(MS(200));
    let holder = builder.connect_timeout(LIMIT).connect().await.unwrap();

    let guard = holder.acquire("r").await.unwrap();
    revoke(&operator).await;
    timeout(LIMIT, guard.lost()).await.unwrap();
    drop(guard);
    assert_still_revoked(holder, &operator).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_key_outlasts_a_job_that_notices_when_it_writes_its_record() {
    let etcds = Etcds::start(1);
    let operator = connect(&etcds).await;
    let holder = connect(&etcds).await.with_options(ttl(60_000));

    let job = async |_: &mut LockGuard| {
        revoke(&operator).await;
        Ok::<_, std::io::Error>(())
    };
    let result = holder.once("r", LIMIT, job).await;
    assert!(!matches!(result, Ok(Once::Ran(()))));
    assert_still_revoked(holder, &operator).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_reader_outlasts_its_release_and_keeps_the_queue() {
    let etcds = Etcds::start(1);
    let (operator, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let builder = Locker::builder().urls(&url_list(&etcds)).ttl(3 * LIMIT).renew_every(MS(200));
    let holder = builder.connect_timeout(LIMIT).connect().await.unwrap();

    let revoked = holder.acquire_shared("r").await.unwrap();
    let other = holder.acquire_shared("r").await.unwrap();
    let waiter = operator.clone();
    let _writer = tokio::spawn(async move { waiter.acquire("r").await });
    wait_for_keys(&mut client, 3).await;
    let queue = keys(&mut client).await;

    revoke(&operator).await;
    timeout(LIMIT, revoked.lost()).await.unwrap();
    assert!(revoked.release().await.unwrap_err().is_lost());
    assert_eq!(keys(&mut client).await, queue);
    other.release().await.unwrap();
    assert_still_revoked(holder, &operator).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn downgrade_does_not_recreate_a_revoked_key() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let writer = locker.acquire_fenced("r").await.unwrap();
    revoke(&locker).await;
    let revoked = keys(&mut client).await;

    let error = locker.downgrade(writer).await.unwrap_err();
    assert_eq!(
        (error.cause, keys(&mut client).await),
        (quorumlock::DowngradeFailure::Lost, revoked)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_waits_for_a_writer_behind_other_readers() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let writer = locker.acquire("r").await.unwrap();
    let waiter = locker.clone();
    let first = tokio::spawn(async move { waiter.acquire_shared("r").await });
    wait_for_keys(&mut client, 2).await;

    assert!(locker.try_acquire_shared("r").await.unwrap_err().is_contended());
    writer.release().await.unwrap();
    let _first = first.await.unwrap().unwrap();
    drop(locker.try_acquire_shared("r").await.unwrap());
}
