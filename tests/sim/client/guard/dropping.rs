//! Dropping a guard releases its lock without blocking.

use std::{thread, time::Duration};

use tokio::{runtime::Handle, time::Instant};

use crate::{
    fixture::{ONE_WAY, connect_with, holders, impatient, new_cluster, pass, until_clean},
    support::{futures::give_up_after, timing::MS},
};

#[tokio::test(start_paused = true)]
async fn guard_drop_does_not_block_on_frozen_nodes() {
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, impatient()).await;
    let guard = locker.acquire("r").await.unwrap();
    (0..3).for_each(|node| cluster.freeze(node));
    let started = Instant::now();
    drop(guard);
    assert_eq!(started.elapsed(), Duration::ZERO);

    pass(MS(50)).await;
    assert_eq!(holders(&cluster), [0, 1, 2]);
    (0..3).for_each(|node| cluster.thaw(node));
    assert_eq!(until_clean(&cluster).await, Duration::ZERO, "the release was in their buffers");
}

// This covers acquire futures as well as guards.
#[tokio::test(start_paused = true)]
async fn drop_outside_a_runtime_releases_the_lock() {
    for polls in [1, 9] {
        let cluster = new_cluster(3);
        let locker = connect_with(&cluster, impatient()).await;
        let mut acquiring = Box::pin(async move { locker.acquire("r").await.unwrap() });
        let guard = give_up_after(polls, acquiring.as_mut()).await;
        assert_eq!(guard.is_some(), polls > 1);
        let outside = thread::spawn(move || {
            assert!(Handle::try_current().is_err());
            drop((acquiring, guard));
        });
        outside.join().unwrap();
        pass(ONE_WAY).await;
        assert_eq!(holders(&cluster), [0; 0], "after {polls} polls");
    }
}
