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
