//! Scoped locks, run-once jobs and leader election.

use std::{assert_matches, future::pending, time::Duration};

use quorumlock::{FencedGuard, Once, OnceError, RunError};
use tokio::time::timeout;

use super::*;
use crate::support::timing::{HOUR, assert_meets_deadline};

#[tokio::test(flavor = "multi_thread")]
async fn lock_loss_cancels_the_body() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let done = locker.run("r", async |guard| Ok::<_, RunError>(guard.token())).await;
    assert!(done.unwrap().get() > 0);
    let locker = locker.with_options(ttl(1_500));
    let work = locker.run("r", async |_| {
        delete_key(&mut client).await;
        let leases = client.leases().await.unwrap();
        client.lease_revoke(leases.leases()[0].id()).await.unwrap();
        sleep(HOUR).await;
        Ok(())
    });
    assert_eq!(timeout(LIMIT, work).await.unwrap(), Err(RunError::Lost));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn job_runs_once_within_its_retention() {
    let etcds = Etcds::start(1);
    let (a, b, mut client) = (connect(&etcds).await, connect(&etcds).await, observer(&etcds).await);
    let remember = Duration::from_secs(3);
    let failed = a.once("r", remember, async |_| Err::<(), _>("no")).await;
    assert_eq!(failed, Err(OnceError::Body("no")));
    let mut done = Instant::now();
    let first = a.once("r", remember, async |_| {
        let beside = b.once("r", remember, async |_| Ok::<_, ()>(8)).await;
        assert_eq!(beside, Ok(Once::Running));
        done = Instant::now();
        Ok::<_, ()>(7)
    });
    assert_eq!(first.await, Ok(Once::Ran(7)));
    while b.once("r", remember, async |_| Ok::<_, ()>(9)).await == Ok(Once::AlreadyRan) {
        assert!(done.elapsed() < LIMIT);
        sleep(MS(50)).await;
    }
    assert!(done.elapsed() > MS(2_900), "{:?}", done.elapsed());
    wait_until_clean(&mut client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_that_lost_its_lock_leaves_no_completion_record() {
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let done = locker.once("r", HOUR, async |_| {
        delete_key(&mut client).await;
        Ok::<_, ()>(7)
    });
    assert_matches!(done.await, Err(OnceError::NotRemembered { value: 7, .. }));
    wait_until_clean(&mut client).await;
    assert_eq!(locker.once("r", HOUR, async |_| Ok::<_, ()>(8)).await, Ok(Once::Ran(8)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn periodic_record_ends_at_its_deadline_even_if_its_lease_is_renewed() {
    const DONE: &str = "quorumlock/done/r";
    let etcds = Etcds::start(1);
    let (locker, mut client) = (connect(&etcds).await, observer(&etcds).await);
    let run = async || locker.once_per("r", MS(5_000), async |_| Ok::<(), ()>(())).await;
    assert_eq!(run().await, Ok(Once::Ran(())));
    // The records are written concurrently.
    let mut written = keys(&mut client).await;
    written.sort_unstable();
    assert_eq!(written, [DONE, "quorumlock/succeeded/r"]);
    // Removes the lease, as if leader elections kept restarting it.
    let value = client.get(DONE, None).await.unwrap().kvs()[0].value().to_vec();
    client.put(DONE, value, None).await.unwrap();
    sleep(MS(4_600)).await;
    assert_eq!(run().await, Ok(Once::Ran(())));
    client.put(DONE, "client-without-deadline", None).await.unwrap();
    assert_eq!(run().await, Ok(Once::AlreadyRan));
}

#[tokio::test(flavor = "multi_thread")]
async fn job_does_not_start_if_the_ownership_check_fails() {
    assert_meets_deadline(async || {
        let etcds = Etcds::start(1);
        let ((locker, proxy), mut client) =
            (connect_by_proxy(&etcds).await, observer(&etcds).await);
        // Leaves time to delete the key between the grant and the read of the record.
        proxy.delay(MS(300));
        let mut is_deleted_in_time = false;
        let delete = async {
            let mut before_grant = Instant::now();
            loop {
                let requested = Instant::now();
                if !keys(&mut client).await.is_empty() {
                    break;
                }
                before_grant = requested;
                sleep(MS(10)).await;
            }
            delete_key(&mut client).await;
            // The grant's reply and the read are each delayed.
            is_deleted_in_time = before_grant.elapsed() < MS(600);
            pending().await
        };
        let result = tokio::select! {
            result = locker.once("r", HOUR, async |_| Ok::<(), ()>(())) => result,
            never = delete => never,
        };

        if !is_deleted_in_time {
            return Err("the key was deleted too late".to_owned());
        }
        assert_matches!(result, Err(OnceError::Acquire(_)));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_replica_leads_and_the_next_takes_over() {
    let etcds = Etcds::start(3);
    let mut replicas = Vec::new();
    for _ in 0..3 {
        let locker = connect(&etcds).await;
        replicas.push(tokio::spawn(async move {
            let term = async |term: &FencedGuard| {
                let began = Instant::now();
                sleep(MS(50)).await;
                (term.token(), began, Instant::now())
            };
            locker.lead_with("r", term).await.unwrap()
        }));
    }
    let mut terms = Vec::new();
    for replica in replicas {
        terms.push(replica.await.unwrap());
    }
    terms.sort_unstable();
    for pair in terms.windows(2) {
        let gap = pair[1].1.checked_duration_since(pair[0].2).expect("one after the other");
        assert!(gap < HALF_TTL, "waited {gap:?} for an expiry");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trigger_is_not_repeated_after_a_lost_reply() {
    const TRIGGER: &str = "quorumlock/trigger/r";
    let etcds = Etcds::start(1);
    let ((operator, proxy), mut client) = (connect_by_proxy(&etcds).await, observer(&etcds).await);
    client.put("quorumlock/job/r", "replica - 0 1 ", None).await.unwrap();
    // Leaves time to take the request between its write and the reply.
    proxy.delay(MS(200));
    let take = async {
        wait_for_keys(&mut client, 2).await;
        client.put(TRIGGER, "replica - 0 2 closed=1", None).await.unwrap();
        proxy.cut_and_pass();
    };
    let (result, ()) = tokio::join!(operator.trigger_job("r"), take);
    assert_eq!(result, Ok(true));
    assert_eq!(client.get(TRIGGER, None).await.unwrap().kvs()[0].version(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn polls_fit_into_a_small_transaction_limit() {
    let etcds = Etcds::with_args(1, &["--unsafe-no-fsync", "--max-txn-ops", "4"]);
    let (locker, ran) = (connect(&etcds).await, tokio::sync::Notify::new());
    let job = async |_: &_, _| {
        ran.notify_one();
        Ok::<(), &str>(())
    };
    let schedule = |name| locker.schedule(name, quorumlock::Schedule::every(1_000_000 * HOUR), job);
    let trigger = async {
        while locker.trigger_job("c").await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
        timeout(LIMIT, ran.notified()).await.unwrap();
    };
    tokio::select! {
        stopped = futures::future::join_all(["a", "b", "c"].map(schedule)) => panic!("{stopped:?}"),
        () = trigger => {}
    }
}
