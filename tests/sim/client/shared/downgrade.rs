//! Turning a writer into a reader.

use std::pin::pin;

use quorumlock::{DowngradeFailure, LockOptions};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{DEFAULT_TTL, backends, two_clients},
    support::timing::{MS, SECOND},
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

#[tokio::test(start_paused = true)]
async fn waiting_reader_enters_at_the_downgrade() {
    for locker in backends().await {
        let writer = locker.acquire_fenced("rw").await.unwrap();
        let mut waiting = pin!(locker.acquire_shared("rw"));
        timeout(SECOND, &mut waiting).await.unwrap_err();

        let before = locker.holder("rw").await.unwrap().unwrap();
        let reader = locker.downgrade(writer).await.unwrap();
        drop(timeout(MS(50), waiting).await.unwrap().unwrap());

        let after = locker.holder("rw").await.unwrap().unwrap();
        assert!(after.is_reader() && !before.is_reader() && after.is_same_acquisition(&before));
        assert_eq!(reader.fencing_token(), None);
        let error = reader.detach(SECOND).await.unwrap_err();
        assert!(error.to_string().contains("a reader cannot be detached"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn downgrade_cancels_the_writers_tasks_before_its_request() {
    let (cluster, a, _) = two_clients(1).await;
    let writer = a.acquire_fenced("rw").await.unwrap();
    let (cancelled, lost) = (writer.cancellation_token(), writer.lost_token());

    cluster.freeze(0);
    let mut downgrade = pin!(a.downgrade(writer));
    timeout(MS(1), &mut downgrade).await.unwrap_err();
    assert!(cancelled.is_cancelled());

    let reader = downgrade.await.unwrap();
    assert!(!reader.cancellation_token().is_cancelled() && !lost.is_cancelled());
    timeout(DEFAULT_TTL, lost.cancelled()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn renewal_completes_a_downgrade_that_was_lost() {
    let (cluster, a, b) = two_clients(3).await;
    let writer = a.acquire_fenced("rw").await.unwrap();
    (0..3).for_each(|node| cluster.set_error(node, Some("ERR try later")));
    let reader = a.downgrade(writer).await.unwrap();
    (0..3).for_each(|node| cluster.set_error(node, None));

    let _other = timeout(DEFAULT_TTL, b.acquire_shared("rw")).await.unwrap().unwrap();
    reader.release().await.unwrap();
}
