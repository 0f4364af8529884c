//! `with_lock` and `lead`, the scoped methods of earlier releases.

use super::*;
use crate::fixture::new_cluster;

#[tokio::test(start_paused = true)]
async fn with_lock_cancels_work_on_loss() {
    let cluster = new_cluster(3);
    let locker = builder(&cluster.client()).connect().await.unwrap();
    at(&cluster, REQUESTED).await;
    let dropped = Arc::new(AtomicBool::new(false));
    let flag = Dropped(Arc::clone(&dropped));
    let work = locker.with_lock("r", LockOptions::new(), async |guard| {
        let _flag = flag;
        cluster.freeze(0);
        cluster.freeze(1);
        assert_eq!(guard.remaining(), VALIDITY - ROUND_TRIP);
        std::future::pending::<()>().await;
    });
    let (result, took) = timed(work).await;
    assert_eq!(result, Err(WithLockError::Lost));
    assert!(dropped.load(Ordering::Relaxed));
    // The release does not wait for nodes that are marked unresponsive.
    assert!(took >= VALIDITY && took <= VALIDITY + NODE_TIMEOUT, "{took:?}");
    pass(MS(1)).await;
    assert_eq!(holders(&cluster), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn with_lock_holds_until_completion_and_returns_the_value() {
    let cluster = new_cluster(3);
    let locker = builder(&cluster.client()).connect().await.unwrap();
    let working = locker.clone();
    let work = tokio::spawn(async move {
        let work = async |guard: &mut LockGuard| {
            sleep(TTL * 3).await;
            guard.extend(TTL).await.map(|()| guard.resource().len())
        };
        working.with_lock("r", LockOptions::new(), work).await
    });
    pass(TTL * 2).await;
    let once = LockOptions::new().wait_timeout(Duration::ZERO);
    let refused = locker.with_lock::<(), _>("r", once, async |_| panic!("it runs")).await;
    let is_contended = matches!(refused, Err(WithLockError::Acquire(AcquireError::Contended(_))));
    assert!(is_contended, "{refused:?}");
    assert_eq!(work.await.unwrap(), Ok(Ok(1)));
    pass(MS(1)).await;
    assert_eq!(holders(&cluster), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn with_lock_release_error_carries_the_value() {
    let cluster = new_cluster(3);
    let locker = builder(&cluster.client()).connect().await.unwrap();
    let options = LockOptions::new().without_renewal();
    let deleted = locker.with_lock("r", options, async |_| {
        pass(ROUND_TRIP).await;
        (0..3).for_each(|node| cluster.delete_key(node, KEY));
        7
    });
    let Err(error @ WithLockError::Release { value: 7, .. }) = deleted.await else { panic!() };
    assert!(error.is_lost(), "the release must detect the loss: {error}");
    let frozen = locker.with_lock("r", options, async |_| {
        cluster.freeze(0);
        cluster.freeze(1);
        "done"
    });
    let Err(WithLockError::Release { value: "done", error }) = frozen.await else { panic!() };
    assert!(matches!(error, ReleaseError::Unconfirmed { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn work_that_is_ready_only_after_the_loss_does_not_count() {
    let cluster = new_cluster(3);
    let client = cluster.client();
    let locker = builder(&client).connect().await.unwrap();
    let work = client.run(locker.with_lock("r", LockOptions::new(), async |_| {
        client.pause();
        sleep(MS(10)).await;
    }));
    let resume = async {
        sleep(TTL * 2).await;
        client.resume();
    };
    let (result, ()) = tokio::join!(work, resume);
    assert!(result.unwrap().is_err_and(|error| error.is_lost()));
    pass(MS(10)).await;
    assert_eq!(holders(&cluster), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn lead_returns_a_value_and_releases_the_lock() {
    let cluster = new_cluster(3);
    let locker = Locker::builder().new_fleet().sim(&cluster).connect().await.unwrap();
    let (mut terms, mut last) = (0, None);
    let ended = locker.lead("r", async |term: &mut FencedGuard| {
        assert!(last.replace(term.token()) < Some(term.token()));
        terms += 1;
        if terms < 3 { ControlFlow::Continue(()) } else { ControlFlow::Break("retired") }
    });
    assert_eq!(ended.await, Ok("retired"));
    assert!(locker.try_acquire("r").await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn lead_cancels_its_term_on_loss_and_campaigns_again() {
    let cluster = new_cluster(3);
    let locker = builder(&cluster.client()).connect().await.unwrap();
    let mut terms = 0;
    let ended = locker.lead("r", async |_: &mut FencedGuard| {
        terms += 1;
        if terms == 1 {
            sleep(ROUND_TRIP).await;
            (0..3).for_each(|node| cluster.delete_key(node, KEY));
        }
        sleep(TTL * 10).await;
        ControlFlow::Break(terms)
    });
    assert_eq!(ended.await, Ok(2));
}
