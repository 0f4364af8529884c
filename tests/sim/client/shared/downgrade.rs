//! Turning a writer into a reader.

use std::pin::pin;

use quorumlock::{DowngradeFailure, LockOptions};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{DEFAULT_TTL, backends, two_clients},
    support::timing::SECOND,
};

#[tokio::test(start_paused = true)]
async fn queued_writer_waits_for_the_downgraded_guard() {
    let (_cluster, a, b) = two_clients(3).await;
    let writer = a.acquire_fenced("rw").await.unwrap();
    let mut queued = pin!(b.acquire_fenced("rw"));
    timeout(SECOND, &mut queued).await.unwrap_err();

    let (reader, entered) =
        tokio::join!(a.downgrade(writer), timeout(2 * DEFAULT_TTL, &mut queued));
    entered.unwrap_err();
    reader.unwrap().release().await.unwrap();
    drop(queued.await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn lost_writer_cannot_become_a_reader() {
    let (_cluster, a, b) = two_clients(1).await;
    let writer =
        a.with_options(LockOptions::new().without_renewal()).acquire_fenced("rw").await.unwrap();
    sleep(DEFAULT_TTL).await;
    let _next = b.acquire_fenced("rw").await.unwrap();
    assert_eq!(a.downgrade(writer).await.unwrap_err().cause, DowngradeFailure::Lost);
}

#[tokio::test(start_paused = true)]
async fn freed_writer_cannot_become_a_reader() {
    for locker in backends().await {
        let writer = locker.acquire_fenced("rw").await.unwrap();
        let holder = locker.holder("rw").await.unwrap().unwrap();
        locker.force_release("rw", &holder).await.unwrap();
        let _next = locker.acquire_fenced("rw").await.unwrap();
        assert_eq!(locker.downgrade(writer).await.unwrap_err().cause, DowngradeFailure::Lost);
    }
}
