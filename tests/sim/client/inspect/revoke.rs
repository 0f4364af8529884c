//! Revocations under faults. The conformance cases cover the ordinary ones.

use quorumlock::LockOptions;
use tokio::time::sleep;

use crate::{
    fixture::{DEFAULT_TTL, backends, connect, hold_on_two, new_cluster, two_clients},
    support::timing::MS,
};

#[tokio::test(start_paused = true)]
async fn revocation_at_any_moment_keeps_the_promised_validity() {
    for locker in backends().await {
        for delay in (0..7_000).step_by(333) {
            let guard = locker.acquire("r").await.unwrap();
            let holder = locker.holder("r").await.unwrap().unwrap();
            sleep(MS(delay)).await;
            locker.revoke("r", &holder).await.unwrap();

            sleep(guard.remaining()).await;
            assert!(guard.is_lost());
            assert!(locker.try_acquire("r").await.unwrap_err().is_contended());
            sleep(MS(200)).await;
            locker.try_acquire("r").await.unwrap().release().await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn revocation_spares_another_acquisition() {
    for locker in backends().await {
        let first = locker.acquire("r").await.unwrap();
        let holder = locker.holder("r").await.unwrap().unwrap();
        first.release().await.unwrap();
        let second = locker.acquire("r").await.unwrap();
        assert_eq!(locker.revoke("r", &holder).await.unwrap().done(), 0);
        second.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn revoked_lock_survives_eviction() {
    let cluster = new_cluster(1);
    cluster.set_eviction_policy(0, "volatile-lru");
    let locker = connect(&cluster).await;
    let guard =
        locker.with_options(LockOptions::new().without_renewal()).acquire("r").await.unwrap();
    let holder = locker.holder("r").await.unwrap().unwrap();

    cluster.evict(0, |_| true);
    assert_eq!(locker.revoke("r", &holder).await.unwrap().done(), 1);
    while !guard.is_lost() {
        assert!(locker.try_acquire("r").await.unwrap_err().is_contended());
        cluster.evict(0, |_| true);
        sleep(MS(500)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn revocation_fails_if_the_holder_can_regain_a_quorum() {
    let (cluster, locker, operator) = two_clients(3).await;
    let guard = hold_on_two(&cluster, &locker).await;
    let holder = operator.holder("r").await.unwrap().unwrap();

    cluster.freeze(1);
    assert!(operator.revoke("r", &holder).await.unwrap_err().is_no_quorum());
    cluster.thaw(1);
    assert_eq!(operator.revoke("r", &holder).await.unwrap().done(), 2);
    sleep(DEFAULT_TTL).await;
    assert!(guard.is_lost());
}
