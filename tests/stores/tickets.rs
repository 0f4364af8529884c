//! Tickets on a store that loses replies and writes.

use std::{assert_matches, time::Duration};

use futures::future::join;
use quorumlock::{DetachError, LockOptions, Locker, ResumeError, Ticket, sim::SimCluster};
use tokio::time::sleep;

use crate::{
    model::{Fault, Model, TTL},
    support::timing::{HOUR, MS, SECOND, SECS},
};

async fn detach(locker: &Locker) -> Ticket {
    locker.acquire("x").await.unwrap().detach(HOUR).await.unwrap()
}

fn impatient(locker: &Locker) -> Locker {
    locker.with_options(LockOptions::new().wait_timeout(Duration::ZERO))
}

#[tokio::test(start_paused = true)]
async fn failover_does_not_revive_a_used_ticket() {
    let model = Model::default();
    let [a] = model.clients().await;
    let ticket = detach(&a).await;
    model.replicate();
    a.resume(&ticket).await.unwrap().release().await.unwrap();
    model.fail_over();
    assert_eq!(impatient(&a).resume(&ticket).await.unwrap_err(), ResumeError::Gone);
    assert_eq!(model.holder("x"), None, "the detached lock still blocks");
}

#[tokio::test(start_paused = true)]
async fn failover_between_the_read_and_the_write_does_not_revive_a_ticket() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let paused = cluster.client();
    let a = model.builder_in(&paused).connect().await.unwrap();
    let b = model.builder_in(&cluster.client()).connect().await.unwrap();
    let ticket = detach(&b).await;
    model.replicate();
    model.delay_next_read("/lock/", SECS(2));
    let use_and_lose = async {
        sleep(SECOND).await;
        paused.pause();
        b.resume(&ticket).await.unwrap().release().await.unwrap();
        model.fail_over();
        sleep(2 * TTL).await;
        paused.resume();
    };
    assert_eq!(join(a.resume(&ticket), use_and_lose).await.0.unwrap_err(), ResumeError::Gone);
}

#[tokio::test(start_paused = true)]
async fn paused_detach_cannot_hide_a_lost_holder() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let paused = cluster.client();
    let a = model.builder_in(&paused).connect().await.unwrap();
    let b = model.builder_in(&cluster.client()).connect().await.unwrap();
    let guard = a.acquire("x").await.unwrap();
    model.replicate();
    let mut detach = std::pin::pin!(guard.detach(HOUR));
    assert!(futures::FutureExt::now_or_never(&mut detach).is_none());
    paused.pause();
    b.acquire("x").await.unwrap().release().await.unwrap();
    model.fail_over();
    paused.resume();
    sleep(SECOND).await;
    assert!(detach.await.is_err());
}

#[tokio::test(start_paused = true)]
async fn failed_resume_keeps_the_ticket() {
    for fault in [Fault::LoseReply, Fault::Late(SECS(5)), Fault::SlowReply(HOUR)] {
        let model = Model::default();
        let [a, b] = model.clients().await;
        let ticket = detach(&a).await;
        model.on_next_write("/lock/", fault);
        assert_matches!(impatient(&a).resume(&ticket).await, Err(ResumeError::Acquire(_)));
        sleep(3 * TTL).await;
        assert!(b.holder("x").await.unwrap().unwrap().remaining() <= HOUR - 3 * TTL);
        drop(b.resume(&ticket).await.unwrap());
        assert_eq!(b.resume(&ticket).await.unwrap_err(), ResumeError::Gone, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn gone_is_final_even_if_an_undo_is_pending() {
    let (model, cluster) = (Model::default(), SimCluster::new(1));
    let paused = cluster.client();
    let a = model.builder_in(&paused).connect().await.unwrap();
    let b = model.builder_in(&cluster.client()).connect().await.unwrap();
    let ticket = detach(&a).await;
    model.on_next_write("/lock/", Fault::LoseReply);
    impatient(&a).resume(&ticket).await.unwrap_err();
    paused.pause();
    assert_eq!(b.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
    paused.resume();
    sleep(SECOND).await;
    assert_eq!(b.resume(&ticket).await.unwrap_err(), ResumeError::Gone);
}

#[tokio::test(start_paused = true)]
async fn failed_detach_releases_the_lock() {
    for fault in [Fault::LoseReply, Fault::Late(SECS(5)), Fault::LoseRequest] {
        let model = Model::default();
        let [a] = model.clients().await;
        let guard = a.acquire("x").await.unwrap();
        model.on_next_write("/lock/", fault);
        assert_matches!(guard.detach(HOUR).await, Err(DetachError::Unconfirmed(_)));
        for wait in [MS(100), TTL] {
            sleep(wait).await;
            assert_eq!(model.holder("x"), None, "{fault:?}");
        }
    }
}
