//! The names and the scope of options.

use std::{assert_matches, time::Duration};

use futures::FutureExt;
use quorumlock::{
    AcquireError, LeadError, LockGuard, LockOptions, Locker, Once, Schedule, store::MemoryStore,
};
use tokio::time::{Instant, timeout};

use crate::{
    fixture::{DEFAULT_TTL, one_client},
    support::timing::SECOND,
};

#[tokio::test(start_paused = true)]
async fn options_apply_to_every_recipe_of_the_handle_only() {
    let (_cluster, locker) = one_client(3).await;
    let short = locker
        .with_options(LockOptions::new().ttl(2 * SECOND))
        .with_options(LockOptions::new().wait_timeout(SECOND));
    let is_short = |guard: &LockGuard| guard.remaining() <= 2 * SECOND;
    assert_eq!(short.lead_with("a", async |guard| is_short(guard)).await, Ok(true));
    let once = short.once("a", DEFAULT_TTL, async |guard| Ok::<bool, ()>(is_short(guard))).await;
    assert_eq!(once, Ok(Once::Ran(true)));
    assert!(!is_short(&locker.acquire("b").await.unwrap()));
    let permit = short.permit("a", 1).await.unwrap();
    let all = short.acquire_all(["a"]).await.unwrap();
    assert!(is_short(&permit) && is_short(&all.guards()[0]));

    let started = Instant::now();
    assert!(short.permit("a", 1).await.unwrap_err().is_contended());
    assert!(short.acquire_all(["a"]).await.unwrap_err().is_contended());
    let led = short.lead_with("a", async |_| ()).await;
    assert_matches!(led, Err(LeadError::Acquire(AcquireError::Contended(_))));
    assert_eq!(started.elapsed().as_secs(), 3);
    assert!(timeout(10 * DEFAULT_TTL, locker.lead_with("a", async |_| ())).await.is_err());

    let invalid = locker.with_options(LockOptions::new().ttl(Duration::ZERO));
    let scheduled = invalid.schedule("a", Schedule::every(DEFAULT_TTL), async |_, _| Err("ran"));
    assert_matches!(scheduled.now_or_never(), Some(Err(AcquireError::Options(_))));
}

#[tokio::test(start_paused = true)]
async fn options_for_data_loss_have_no_effect_in_memory() {
    for builder in
        [Locker::builder().urls("memory://"), Locker::builder().store(MemoryStore::new())]
    {
        let locker = builder.existing_fleet().trust_durability().allow_eviction().connect().await;
        locker.unwrap().try_acquire("r").await.unwrap().release().await.unwrap();
    }
}
