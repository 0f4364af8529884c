//! Readers on a store, whose writes all go to one entry.

use std::{cell::RefCell, mem, pin::pin, time::Duration};

use futures::future::join_all;
use quorumlock::{LockOptions, Locker, sim::SimCluster};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    model::{Fault, Model, TTL},
    support::timing::{HOUR, MINUTE, MS, SECOND, SECS},
};

/// No lag, that of Kubernetes, and that of Consul.
const AGE_LAGS: [Duration; 3] = [Duration::ZERO, Duration::from_secs(3), Duration::from_secs(20)];

fn lagging(age_lag: Duration) -> Model {
    let model = Model::default();
    model.state().age_lag = age_lag;
    model
}

async fn crash_as_reader(locker: &Locker) {
    let unrenewed = locker.with_options(LockOptions::new().without_renewal());
    #[expect(clippy::mem_forget, reason = "a crashed reader sends no release")]
    mem::forget(unrenewed.acquire_shared("x").await.unwrap());
}

async fn read_for(locker: &Locker, hold: Duration) {
    let guard = locker.acquire_shared("x").await.unwrap();
    sleep(hold).await;
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn crashed_reader_expires_although_others_rewrite_the_entry() {
    for age_lag in AGE_LAGS {
        let [crashing, reader, writer] = lagging(age_lag).clients().await;
        crash_as_reader(&crashing).await;
        for _ in 0..8 {
            sleep(SECS(2)).await;
            read_for(&reader, MS(10)).await;
        }
        drop(writer.try_acquire("x").await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn renewing_reader_stays_listed() {
    for age_lag in AGE_LAGS {
        let [renewing, other, writer] = lagging(age_lag).clients().await;
        let guard = renewing.acquire_shared("x").await.unwrap();
        for _ in 0..30 {
            read_for(&other, SECOND).await;
            assert!(writer.try_acquire("x").await.unwrap_err().is_contended());
        }
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn renewal_never_shortens_a_readers_extension() {
    let model = Model::default();
    let [reader, writer] = model.clients().await;
    let mut guard = reader.acquire_shared("x").await.unwrap();
    guard.extend(MINUTE).await.unwrap();
    sleep(TTL).await;
    assert!(writer.holder("x").await.unwrap().unwrap().remaining() >= guard.remaining());
}

#[tokio::test(start_paused = true)]
async fn sixty_four_readers_keep_the_lock_and_the_next_waits() {
    let [a, b] = Model::default().clients().await;
    let readers = (0..64).map(async |index| [&a, &b][index % 2].acquire_shared("x").await.unwrap());
    let mut guards = join_all(readers).await;
    let mut next = pin!(a.acquire_shared("x"));
    timeout(2 * TTL, &mut next).await.unwrap_err();

    guards.pop().unwrap().release().await.unwrap();
    let _next = next.await.unwrap();
    assert!(guards.iter().all(|guard| !guard.is_lost()));
}

#[tokio::test(start_paused = true)]
async fn conflicts_with_other_readers_do_not_refuse_a_try() {
    let model = Model::default();
    let [a, b] = model.clients().await;
    let _first = a.acquire_shared("x").await.unwrap();
    (0..10).for_each(|_| model.on_next_write("lock/x", Fault::Conflict));
    drop(b.try_acquire_shared("x").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn slow_reader_renews_beside_fast_ones() {
    let model = Model::default();
    let [slow] = model.slower_by(MS(40)).clients().await;
    let [fast] = model.clients().await;
    let guard = slow.acquire_shared("x").await.unwrap();
    let churn = async {
        loop {
            read_for(&fast, MS(1)).await;
        }
    };
    timeout(TTL + SECOND, churn).await.unwrap_err();
    assert!(!guard.is_lost());
}

#[tokio::test(start_paused = true)]
async fn waiting_writer_keeps_readers_out_until_it_crashes() {
    for age_lag in AGE_LAGS {
        let (model, cluster) = (lagging(age_lag), SimCluster::with_seed(1, 7));
        let process = cluster.client();
        let writer = model.builder_in(&process).wait_timeout(HOUR).connect().await.unwrap();
        let [holder, reader] = model.clients().await;
        let _holding = holder.acquire_shared("x").await.unwrap();

        let mut writing = pin!(process.run(writer.acquire("x")));
        timeout(SECOND, &mut writing).await.unwrap_err();
        let mut reading = pin!(reader.acquire_shared("x"));
        tokio::select! {
            _ = &mut writing => panic!("the writer has entered"),
            _ = &mut reading => panic!("the reader has passed the writer"),
            () = sleep(SECS(15)) => {}
        }

        process.kill();
        drop(timeout(SECS(5), reading).await.unwrap().unwrap());
        drop(reader.try_acquire_shared("x").await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn reader_that_expects_a_new_name_waits_for_a_queued_writer() {
    let model = Model::default();
    model.state().reads_first = false;
    let [holder, writer, reader] = model.clients().await;
    let _holding = holder.acquire_shared("x").await.unwrap();
    let mut writing = pin!(writer.acquire("x"));
    timeout(SECOND, &mut writing).await.unwrap_err();

    reader.acquire("new").await.unwrap().release().await.unwrap();
    assert!(reader.try_acquire_shared("x").await.unwrap_err().is_contended());
}

#[tokio::test(start_paused = true)]
async fn waiting_reader_goes_before_later_writers() {
    let [holder, first, reader, last] = Model::default().clients().await;
    let holding = holder.acquire_shared("x").await.unwrap();
    let order = RefCell::new(Vec::new());
    let enter = async |locker: &Locker, arrival: u64, is_reader: bool| {
        sleep(SECS(arrival)).await;
        let guard =
            if is_reader { locker.acquire_shared("x").await } else { locker.acquire("x").await };
        order.borrow_mut().push(arrival);
        sleep(SECOND).await;
        guard.unwrap().release().await.unwrap();
    };
    tokio::join!(enter(&first, 1, false), enter(&reader, 2, true), enter(&last, 3, false), async {
        sleep(SECS(10)).await;
        drop(holding);
    });
    assert_eq!(order.into_inner(), [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn arriving_readers_do_not_keep_a_crashed_writer_alive() {
    // The store reports no age, so the readers must measure it.
    let (model, cluster) = (lagging(HOUR), SimCluster::with_seed(1, 7));
    let process = cluster.client();
    let writer = model.builder_in(&process).connect().await.unwrap();
    let [holder] = model.clients().await;
    let readers: [Locker; 8] = model.clients().await;
    let _holding = holder.acquire_shared("x").await.unwrap();
    let mut writing = pin!(process.run(writer.acquire("x")));
    timeout(SECOND, &mut writing).await.unwrap_err();
    process.kill();

    let arrivals = readers.iter().zip(0..).map(async |(reader, second)| {
        sleep(SECS(second)).await;
        timeout(SECS(5), reader.acquire_shared("x")).await.unwrap().unwrap()
    });
    join_all(arrivals).await;
}

#[tokio::test(start_paused = true)]
async fn readers_that_give_up_do_not_keep_a_crashed_writer_alive() {
    let (model, cluster) = (Model::default(), SimCluster::with_seed(1, 7));
    let process = cluster.client();
    let writer = model.builder_in(&process).connect().await.unwrap();
    let [holder, reader] = model.clients().await;
    let _holding = holder.acquire_shared("x").await.unwrap();
    let mut writing = pin!(process.run(writer.acquire("x")));
    timeout(SECOND, &mut writing).await.unwrap_err();
    process.kill();

    let hasty = reader.with_options(LockOptions::new().wait_timeout(SECOND));
    let enter = async { while hasty.acquire_shared("x").await.is_err() {} };
    timeout(SECS(5), enter).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn downgrade_lets_no_reader_pass_a_writer_that_has_waited_for_long() {
    let [holder, writer, queued, late] = Model::default().clients().await;
    let holding = holder.acquire_fenced("x").await.unwrap();
    let mut writing = pin!(writer.acquire("x"));
    timeout(SECOND, &mut writing).await.unwrap_err();
    let mut reading = pin!(queued.acquire_shared("x"));
    timeout(SECS(10), &mut reading).await.unwrap_err();

    // The writer is not polled, so it has not noticed the downgrade yet.
    let _holding = holder.downgrade(holding).await.unwrap();
    assert!(late.try_acquire_shared("x").await.unwrap_err().is_contended());
    timeout(SECS(3), &mut reading).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn later_writers_do_not_keep_a_reader_out() {
    let [long_reader, writer, reader] = Model::default().clients().await;
    let others = async {
        tokio::join!(
            async {
                for round in 0..1_000 {
                    read_for(&long_reader, MS(5_000 + round * 37 % 500)).await;
                }
            },
            async {
                while let Ok(guard) = writer.acquire("x").await {
                    guard.release().await.unwrap();
                }
            }
        )
    };
    let reading = async {
        for round in 0..15 {
            sleep(MS(1_000 + round * 53 % 900)).await;
            let called = Instant::now();
            read_for(&reader, Duration::ZERO).await;
            assert!(called.elapsed() < SECS(7), "{:?}", called.elapsed());
        }
    };
    tokio::select! {
        _ = others => unreachable!(),
        () = reading => {}
    }
}

#[tokio::test(start_paused = true)]
async fn quarantine_refuses_a_new_reader_but_not_a_renewal() {
    let model = Model::default();
    let [a, b] = model.clients().await;
    let guards = [a.acquire_shared("x").await.unwrap(), b.acquire_shared("x").await.unwrap()];
    model.replicate();
    model.fail_over();

    a.try_acquire_shared("x").await.unwrap_err();
    sleep(2 * TTL).await;
    assert!(guards.iter().all(|guard| !guard.is_lost()));
}

#[tokio::test(start_paused = true)]
async fn release_after_an_unanswered_join_keeps_the_other_readers() {
    for fault in [Fault::LoseRequest, Fault::LoseReply, Fault::Late(SECOND)] {
        let model = Model::default();
        let [a, b] = model.clients().await;
        let first = a.acquire_shared("x").await.unwrap();
        model.on_next_write("lock/x", fault);
        b.try_acquire_shared("x").await.unwrap_err();

        sleep(SECS(3)).await;
        assert_eq!(a.holders_of(["x"]).await.unwrap().len(), 1, "{fault:?}");
        first.release().await.unwrap();
    }
}
