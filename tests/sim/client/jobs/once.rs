//! `once` and `once_per` under timer jitter, stalls and data loss.

use std::{
    assert_matches,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use quorumlock::{
    AcquireError, LockGuard, LockOptions, Locker, Once, OnceError, OptionsError, sim::LinkFaults,
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    fixture::{
        DEFAULT_TTL, DONE, QUARANTINE, connect, new_cluster, once, one_client, process,
        recorded_on, seeded_cluster, work,
    },
    support::timing::{HOUR, MS},
};

#[tokio::test(start_paused = true)]
async fn job_runs_again_when_its_record_expires() {
    let cluster = new_cluster(3);
    let ((_, a), (_, b)) = (process(&cluster).await, process(&cluster).await);
    assert_eq!(once(&a).await, Ok(Once::Ran(7)));
    assert_eq!(recorded_on(&cluster), [0, 1, 2]);
    assert_eq!([once(&a).await, once(&b).await], [Ok(Once::AlreadyRan), Ok(Once::AlreadyRan)]);
    sleep(HOUR - MS(100)).await;
    assert_eq!(once(&b).await, Ok(Once::AlreadyRan));
    sleep(MS(100)).await;
    assert_eq!(once(&b).await, Ok(Once::Ran(7)));
}

#[tokio::test(start_paused = true)]
async fn call_does_not_wait_for_a_running_job() {
    let cluster = new_cluster(3);
    let ((_, a), (_, b)) = (process(&cluster).await, process(&cluster).await);
    let late = async {
        sleep(MS(20)).await;
        let asked = Instant::now();
        (once(&b).await, asked.elapsed(), b.holder("r").await.unwrap().is_some())
    };
    let (ran, (running, took, is_held)) = tokio::join!(once(&a), late);
    assert_eq!((ran, running), (Ok(Once::Ran(7)), Ok(Once::Running)));
    assert!(is_held && took <= MS(7), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn next_call_retries_after_an_error_panic_or_crash() {
    let cluster = new_cluster(3);
    let ((dies, a), (_, b)) = (process(&cluster).await, process(&cluster).await);
    let failed = b.once("r", HOUR, async |_| work(Err("no paper")).await).await;
    assert_eq!(failed, Err(OnceError::Body("no paper")));
    let locker = b.clone();
    let panics = async |_: &mut LockGuard| -> Result<u32, &str> { panic!("a test's") };
    assert!(tokio::spawn(async move { locker.once("r", HOUR, panics).await }).await.is_err());
    sleep(MS(5)).await;
    let killed = async {
        sleep(MS(20)).await;
        dies.kill();
    };
    assert_eq!(tokio::join!(dies.run(once(&a)), killed).0, None);
    assert_eq!(once(&b).await, Ok(Once::Running), "the crash is not detectable yet");
    sleep(Duration::from_secs(10)).await;
    assert_eq!(once(&b).await, Ok(Once::Ran(7)));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn one_of_several_simultaneous_calls_runs_the_job() {
    for seed in 0..200 {
        let cluster = seeded_cluster([1, 2, 3, 5][seed % 4], seed.try_into().unwrap());
        let mut replicas = Vec::new();
        for _ in 0..2 + seed % 5 {
            let (client, locker) = process(&cluster).await;
            (0..cluster.len()).for_each(|node| client.set_link(node, LinkFaults::latency(0, 9)));
            replicas.push(locker);
        }
        let came = join_all(replicas.iter().map(once)).await;
        let ran = came.iter().filter(|came| **came == Ok(Once::Ran(7))).count();
        assert!(ran == 1 && came.iter().all(Result::is_ok), "seed {seed}: {came:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_runs_although_abandoned_votes_are_split() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    for (node, owner) in ["a", "b", "c"].into_iter().enumerate() {
        cluster.set_key(node, "quorumlock:lock:r", Some(owner), Some(MS(150)));
    }
    assert_eq!(once(&locker).await, Ok(Once::Ran(7)));
}

/// Three replicas whose timers differ by up to 400 ms, and a node that restarts now and then.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn job_runs_once_in_each_of_many_periods() {
    const PERIODS: usize = crate::support::seeds::short_or_long(150, 1_000);
    const PERIOD: Duration = Duration::from_secs(10);
    let cluster = new_cluster(3);
    let began = Instant::now() + PERIOD;
    let runs: Arc<Vec<AtomicU32>> = Arc::new((0..PERIODS).map(|_| AtomicU32::new(0)).collect());
    let mut replicas = Vec::new();
    for replica in 0..3 {
        let ((_, locker), runs) = (process(&cluster).await, Arc::clone(&runs));
        let mut rng = StdRng::seed_from_u64(replica);
        replicas.push(tokio::spawn(async move {
            let mut due = began;
            for ran in runs.iter() {
                sleep_until(due + MS(rng.random_range(0..=400))).await;
                let body = async |_: &mut LockGuard| {
                    ran.fetch_add(1, Ordering::Relaxed);
                    work(Ok(7)).await
                };
                let _outcome = locker.once_per("r", PERIOD, body).await.unwrap();
                due += PERIOD;
            }
        }));
    }
    let restarts = async {
        loop {
            // Hits a different point of the period each time.
            sleep(MS(702_000)).await;
            cluster.crash(2);
            sleep(MS(1_100)).await;
            cluster.restart(2);
        }
    };
    tokio::select! {
        () = restarts => {}
        ended = join_all(replicas) => assert!(ended.iter().all(Result::is_ok)),
    }
    let wrong: Vec<_> =
        (0..).zip(runs.iter()).filter(|(_, ran)| ran.load(Ordering::Relaxed) != 1).collect();
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[tokio::test(start_paused = true)]
async fn period_counts_from_the_start_of_the_job() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    let long = async |_: &mut LockGuard| -> Result<(), &str> {
        sleep(MS(8_900)).await;
        Ok(())
    };
    let period = Duration::from_secs(10);
    assert_eq!(locker.once_per("r", period, long).await, Ok(Once::Ran(())));
    assert_eq!(locker.once_per("r", period, long).await, Ok(Once::AlreadyRan));
    sleep(MS(100)).await;
    assert_eq!(locker.once_per("r", period, long).await, Ok(Once::Ran(())));
}

#[tokio::test(start_paused = true)]
async fn one_surviving_record_repairs_the_others() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    assert_eq!(once(&locker).await, Ok(Once::Ran(7)));
    for node in [0, 1, 2, 0] {
        for forgets in (0..3).filter(|other| *other != node) {
            cluster.crash(forgets);
            cluster.restart(forgets);
        }
        assert_eq!(recorded_on(&cluster), [node]);
        sleep(QUARANTINE).await;
        assert_eq!(once(&locker).await, Ok(Once::AlreadyRan));
        assert_eq!(recorded_on(&cluster), [0, 1, 2]);
        let left = cluster.pttl((node + 1) % 3, DONE);
        assert!((3_500_000..3_600_000).contains(&left), "for the rest of the hour: {left}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_repeats_after_total_data_loss() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    assert_eq!(once(&locker).await, Ok(Once::Ran(7)));
    (0..3).for_each(|node| cluster.crash(node));
    (0..3).for_each(|node| cluster.restart(node));
    sleep(QUARANTINE).await;
    assert_eq!(once(&locker).await, Ok(Once::Ran(7)));
}

#[tokio::test(start_paused = true)]
async fn job_needs_a_quorum_without_a_record() {
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    let far = LinkFaults::latency(20, 20);
    (0..3).for_each(|node| client.set_link(node, far));
    // The lock is granted after 40 ms. Then two nodes become unreachable.
    let cut_off = async {
        sleep(MS(30)).await;
        let mut silent = far;
        silent.block_requests = true;
        (0..2).for_each(|node| client.set_link(node, silent));
    };
    let (came, ()) = tokio::join!(once(&locker), cut_off);
    assert_matches!(&came, Err(OnceError::Acquire(error)) if error.is_no_quorum());
}

#[tokio::test(start_paused = true)]
async fn unrecorded_job_returns_its_value() {
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    let cut_off = async |_: &mut LockGuard| -> Result<u32, &str> {
        (0..2).for_each(|node| client.set_link(node, LinkFaults::partitioned()));
        Ok(7)
    };
    let came = locker.once("r", HOUR, cut_off).await;
    let Err(error @ OnceError::NotRemembered { value: 7, .. }) = &came else { panic!("{came:?}") };
    let text = error.to_string();
    assert!(text.ends_with("n2: stored]"));
}

#[tokio::test(start_paused = true)]
async fn job_with_a_lost_lock_returns_its_value() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    let deleted = async |_: &mut LockGuard| -> Result<u32, &str> {
        (0..2).for_each(|node| cluster.delete_key(node, "quorumlock:lock:r"));
        Ok(7)
    };
    let came = locker.once("r", HOUR, deleted).await;
    assert_matches!(&came, Err(OnceError::Release { value: 7, .. }));
    assert_eq!(once(&locker).await, Ok(Once::AlreadyRan));
}

#[tokio::test(start_paused = true)]
async fn record_precedes_the_release() {
    for seed in 0..20 {
        let cluster = seeded_cluster(3, seed);
        let ((client, a), (_, b)) = (process(&cluster).await, process(&cluster).await);
        (0..3).for_each(|node| client.set_link(node, LinkFaults::latency(1, 60)));
        let next = async {
            sleep(MS(170)).await;
            let guard = b.acquire("r").await.unwrap();
            (recorded_on(&cluster).len(), guard)
        };
        let work = a.once("r", HOUR, async |_| {
            sleep(MS(500)).await;
            Ok::<_, &str>(7)
        });
        let (came, (nodes, _guard)) = tokio::join!(work, next);
        assert_eq!(came, Ok(Once::Ran(7)));
        assert!(nodes >= 2, "seed {seed}: {nodes} nodes remember it");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_job_is_cancelled_on_loss() {
    let cluster = new_cluster(3);
    let (client, locker) = process(&cluster).await;
    // In a task of its own, which only the loss can wake.
    let work = tokio::spawn(async move {
        locker.once("r", HOUR, async |_| pending::<Result<(), &str>>().await).await
    });
    sleep(MS(100)).await;
    (0..3).for_each(|node| client.set_link(node, LinkFaults::partitioned()));
    let came = timeout(Duration::from_secs(11), work).await.expect("it ends").unwrap();
    assert_eq!(came, Err(OnceError::Lost));
}

#[tokio::test(start_paused = true)]
async fn job_does_not_resume_after_a_long_pause() {
    let (cluster, steps) = (new_cluster(3), Arc::new(AtomicU32::new(0)));
    let (client, other) = (cluster.client(), connect(&cluster).await);
    let (of_work, counted) = (client.clone(), Arc::clone(&steps));
    // The process's first task, so that it resumes first.
    let work = tokio::spawn(async move {
        let work = async {
            let connecting = Locker::builder().new_fleet().sim_client(&of_work).connect();
            let work = async |_: &mut LockGuard| -> Result<(), &str> {
                loop {
                    counted.fetch_add(1, Ordering::Relaxed);
                    sleep(MS(10)).await;
                }
            };
            connecting.await.unwrap().once("r", HOUR, work).await
        };
        of_work.run(work).await
    });
    sleep(MS(1_005)).await;
    client.pause();
    sleep(Duration::from_secs(11)).await;
    let before = steps.load(Ordering::Relaxed);
    assert_eq!(once(&other).await, Ok(Once::Ran(7)));
    client.resume();
    assert_eq!(work.await.unwrap(), Some(Err(OnceError::Lost)));
    assert!(before > 10 && steps.load(Ordering::Relaxed) == before);
}

#[tokio::test(start_paused = true)]
async fn invalid_retention_is_rejected() {
    let cluster = new_cluster(3);
    let (_, locker) = process(&cluster).await;
    let refused = |came| match came {
        Err(OnceError::<(), ()>::Acquire(AcquireError::Options(error))) => error,
        came => panic!("{came:?}"),
    };
    let body = async |_: &mut LockGuard| panic!("it runs");
    let zero = |name| OptionsError::Zero { name };
    assert_eq!(refused(locker.once("r", Duration::ZERO, body).await), zero("remember"));
    assert_eq!(refused(locker.once_per("r", Duration::ZERO, body).await), zero("period"));
    let too_short = refused(locker.once_per("r", MS(1), body).await);
    assert_eq!(too_short.to_string(), "period must be at least 2ms");
    let too_short = refused(locker.once("r", MS(1) / 2, body).await);
    assert_eq!(too_short.to_string(), "remember must be at least 1ms");
    assert_eq!(refused(locker.once("", HOUR, body).await), OptionsError::ResourceEmpty);
    // An unlimited retention is valid.
    let for_ever = locker.once("r", Duration::MAX, async |_| Ok::<_, ()>(())).await;
    assert_eq!(for_ever, Ok(Once::Ran(())));
    let options = LockOptions::new().wait_timeout(Duration::ZERO);
    assert!(locker.with_options(options).acquire("r").await.is_ok(), "the lock is free again");
}

#[tokio::test(start_paused = true)]
async fn finished_job_is_not_reported_as_running_while_its_record_is_read() {
    let (_cluster, locker) = one_client(3).await;
    let once = || locker.once("job", DEFAULT_TTL, async |_| Ok::<(), ()>(()));
    assert_eq!(once().await, Ok(Once::Ran(())));
    let _reader = locker.acquire("job").await.unwrap();
    assert_eq!(once().await, Ok(Once::AlreadyRan));
}
