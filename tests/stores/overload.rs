//! Steady load beyond the capacity of a store, in virtual time.

use std::time::Duration;

use futures::future::{join, join_all};
use quorumlock::{FencedGuard, Locker, Schedule};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use crate::{
    limited::{Limited, Shape},
    support::{
        load::{Call, Load},
        timing::{HOUR, MS, SECS},
    },
};

const SHAPE: Shape = Shape { writers: 1, batch: 1, commit: Duration::from_millis(5), declared: 8 };
/// In calls per second. A call writes twice, to acquire and to release its lock.
const CAPACITY: u32 = 100;

async fn clients(count: usize) -> (Limited, Vec<Locker>) {
    let (store, first) = Limited::connect(SHAPE).await;
    let mut clients = vec![first];
    while clients.len() < count {
        clients.push(store.client().await);
    }
    (store, clients)
}

/// Returns the successes per second over the next 10 s.
async fn served(load: &mut Load, per_second: u32) -> u32 {
    u32::try_from(load.offer(per_second, 10).await.successes / 10).unwrap()
}

#[tokio::test(start_paused = true)]
async fn backlog_starves_no_other_call() {
    let (_store, locker) = Limited::connect(SHAPE).await;
    let ticket = locker.acquire("detached").await.unwrap().detach(HOUR).await.unwrap();
    let mut load = Load::new(vec![locker.clone()], Call::Run, HOUR).await;
    load.offer(4 * CAPACITY, 5).await;

    let others = async {
        assert!(locker.holder("detached").await.unwrap().is_some());
        drop(locker.resume(&ticket).await.unwrap());

        let (sender, mut runs) = mpsc::unbounded_channel();
        let job = async |_: &FencedGuard, _| sender.send(());
        tokio::select! {
            _ = locker.schedule("job", Schedule::every(SECS(2)), job) => panic!("the job ended"),
            _ = runs.recv() => {}
        }
    };
    let (_, others) = join(load.offer(4 * CAPACITY, 10), timeout(SECS(10), others)).await;
    others.unwrap();
}

#[tokio::test(start_paused = true)]
async fn callers_with_a_timeout_get_most_of_the_capacity() {
    let (_store, clients) = clients(1).await;
    let mut load = Load::new(clients, Call::Run, SECS(1)).await;
    load.offer(3 * CAPACITY, 5).await;

    let served = served(&mut load, 3 * CAPACITY).await;
    assert!(served >= CAPACITY * 8 / 10, "{served}");
    assert_eq!(load.lost_locks(), 0);
}

#[tokio::test(start_paused = true)]
async fn many_clients_recover_from_a_stall() {
    let (store, clients) = clients(50).await;
    let mut load = Load::new(clients, Call::Run, HOUR).await;
    load.offer(CAPACITY / 2, 2).await;
    store.disk().stalled_until = Instant::now() + SECS(3);
    load.offer(CAPACITY / 2, 13).await;

    let mut outcomes = load.offer(CAPACITY / 2, 5).await;
    assert!(outcomes.errors.is_empty() && outcomes.median() < MS(100), "{outcomes:?}");
    assert_eq!(load.lost_locks(), 0);
}

#[tokio::test(start_paused = true)]
async fn sets_that_must_wait_do_not_flood_the_store() {
    let (_store, locker) = Limited::connect(SHAPE).await;
    let _second = locker.acquire("b").await.unwrap();

    // Each call gets its first lock. Its tries are wasted, because it must wait for the second.
    let sets = join_all((0..40).map(|set| {
        let rest = (0..62).map(move |index| format!("c{set}:{index}"));
        locker.acquire_all([format!("a{set}"), "b".to_owned()].into_iter().chain(rest))
    }));
    let other = async {
        sleep(MS(500)).await;
        timeout(MS(500), locker.acquire("other")).await
    };
    tokio::select! {
        _ = sets => panic!("the sets have ended"),
        guard = other => drop(guard.unwrap().unwrap()),
    }
}

#[tokio::test(start_paused = true)]
async fn set_that_is_not_polled_does_not_delay_a_writer() {
    let (_store, locker) = Limited::connect(SHAPE).await;
    let mut set = Box::pin(locker.acquire_all((0..64).map(|index| index.to_string())));

    // As in a buffered stream, the call is in the midst of its tries while the loop's body runs.
    assert!(timeout(MS(20), &mut set).await.is_err());
    drop(timeout(SECS(10), locker.acquire_fenced("free")).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn store_that_becomes_slower_keeps_its_throughput() {
    let (store, locker) = Limited::connect(Shape { writers: 64, ..SHAPE }).await;
    let mut load = Load::new(vec![locker], Call::Run, HOUR).await;
    store.disk().shape.commit = MS(1_200);
    load.offer(4, 20).await;

    let mut outcomes = load.offer(4, 20).await;
    assert!(outcomes.errors.is_empty() && outcomes.median() < SECS(3), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn reads_do_not_pass_a_burst_of_tries() {
    let (_store, locker) = Limited::connect(SHAPE).await;
    let tries = join_all(
        (0..200).map(async |number| locker.try_acquire(&number.to_string()).await.unwrap()),
    );
    let read = async {
        sleep(MS(1)).await;
        locker.holder("100").await.unwrap()
    };
    let (_guards, holder) = join(tries, read).await;
    assert!(holder.is_some());
}

#[tokio::test(start_paused = true)]
async fn try_does_not_pass_a_waiter_for_its_name() {
    let (_store, locker) = Limited::connect(SHAPE).await;
    let others = join_all((0..50).map(async |number| locker.acquire(&number.to_string()).await));
    let later = async {
        sleep(MS(1)).await;
        locker.try_acquire("shared").await
    };

    let (_others, first, later) = tokio::join!(biased; others, locker.acquire("shared"), later);
    assert!(first.is_ok() && later.unwrap_err().is_contended());
}

#[tokio::test(start_paused = true)]
async fn waiters_for_one_name_keep_their_order_while_callers_give_up() {
    let (_store, locker) = Limited::connect(SHAPE).await;
    let others = join_all((0..400).map(async |number| locker.acquire(&number.to_string()).await));
    let waiters = async {
        // For an eighth of this time afterwards, the newest calls start first.
        timeout(MS(800), locker.acquire("cancelled")).await.unwrap_err();
        tokio::select! {
            biased;
            first = locker.acquire("shared") => drop(first.unwrap()),
            _ = locker.acquire("shared") => panic!("the second waiter has passed the first"),
        }
    };
    tokio::join!(biased; others, waiters);
}
