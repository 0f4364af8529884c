//! Several permits under one guard.

use std::pin::pin;

use futures::future::join_all;
use quorumlock::LockOptions;
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{backends, two_clients},
    support::timing::{MS, SECOND, SECS},
};

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn sets_and_single_permits_all_get_their_turns() {
    let (_cluster, a, b) = two_clients(3).await;
    let singles = join_all([&a, &b].repeat(4).into_iter().map(async |locker| {
        loop {
            let _permit = locker.permit("gpu", 5).await.unwrap();
            sleep(MS(700)).await;
        }
    }));
    let sets = join_all([(&a, 5), (&b, 4), (&b, 3)].map(async |(locker, wanted)| {
        for _ in 0..10 {
            let _permits = locker.permits("gpu", 5, wanted).await.unwrap();
            sleep(SECOND).await;
        }
    }));
    tokio::select! {
        _ = singles => unreachable!(),
        _ = sets => {}
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_names_the_semaphore_and_keeps_no_permit() {
    for locker in backends().await {
        let _held = locker.permit("gpu", 3).await.unwrap();
        let impatient = locker.with_options(LockOptions::new().wait_timeout(SECOND));
        let error = impatient.permits("gpu", 3, 3).await.unwrap_err().to_string();
        assert!(error.contains("permits of \"gpu\"") && error.contains("fewer than 3"), "{error}");
        impatient.permits("gpu", 3, 2).await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn permit_that_is_lost_during_the_wait_is_collected_again() {
    for locker in backends().await {
        let first = locker.acquire("gpu#1").await.unwrap();
        let mut both = pin!(locker.permits("gpu", 2, 2));
        timeout(SECOND, &mut both).await.unwrap_err();

        let holder = locker.holder("gpu#2").await.unwrap().unwrap();
        locker.revoke("gpu#2", &holder).await.unwrap();
        timeout(SECS(4), &mut both).await.unwrap_err();
        drop(first);
        assert!(!both.await.unwrap().is_lost());
    }
}
