//! The identities of single calls, on the paths that the conformance cases cannot reach.

use std::{convert::Infallible, future::pending, sync::Mutex};

use futures::{FutureExt, future::join_all};
use quorumlock::{LockOptions, Once, Schedule};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{
        DONE, backends, left_behind, new_cluster, once, one_client, process, recorded_on,
        set_round_trip, two_clients, until_clean,
    },
    support::timing::{HOUR, MS, SECS},
};

#[tokio::test(start_paused = true)]
async fn identities_of_mixed_lengths_share_a_connection() {
    let (cluster, locker) = one_client(3).await;
    let identity = |number: usize| "x".repeat(1 + number / 4 % 3);
    let calls = (0..60).map(async |number| {
        let caller =
            if number % 7 == 0 { locker.clone() } else { locker.with_identity(identity(number)) };
        caller.acquire_fenced(&number.to_string()).await.unwrap()
    });
    let guards = join_all(calls).await;

    // The renewals restore the keys on a restarted node.
    cluster.crash(0);
    cluster.restart(0);
    sleep(SECS(30)).await;
    cluster.crash(1);
    sleep(SECS(30)).await;
    for number in (0..60).filter(|number| number % 7 != 0) {
        let holder = locker.holder(&number.to_string()).await.unwrap().unwrap();
        assert_eq!(holder.identity(), identity(number));
    }

    cluster.restart(1);
    for released in join_all(guards.into_iter().map(quorumlock::FencedGuard::release)).await {
        released.unwrap();
    }
    sleep(MS(100)).await;
    assert_eq!(left_behind(&cluster), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_calls_leave_no_key_and_restore_the_ticket() {
    let cluster = new_cluster(3);
    let (process, locker) = process(&cluster).await;
    let ticket = locker.acquire("detached").await.unwrap().detach(HOUR).await.unwrap();
    set_round_trip(&cluster, &process, 20);
    let caller = locker.with_identity("request-1");

    timeout(MS(15), caller.acquire("free")).await.unwrap_err();
    timeout(MS(15), caller.resume(&ticket)).await.unwrap_err();
    sleep(MS(100)).await;
    assert!(locker.holder("detached").await.unwrap().unwrap().is_detached());
    caller.resume(&ticket).await.unwrap().release().await.unwrap();
    assert!(until_clean(&cluster).await < SECS(1));
}

#[tokio::test(start_paused = true)]
async fn call_with_an_identity_repairs_a_completion_record() {
    let (cluster, locker) = one_client(3).await;
    once(&locker).await.unwrap();
    cluster.delete_key(0, DONE);

    // A node only accepts the copy if the job's lock has the expected value.
    assert_eq!(once(&locker.with_identity("request-1")).await, Ok(Once::AlreadyRan));
    sleep(MS(100)).await;
    assert_eq!(recorded_on(&cluster), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn contention_error_names_the_call() {
    let (_cluster, locker, other) = two_clients(3).await;
    let options = LockOptions::new().wait_timeout(SECS(1));
    let _guard =
        locker.with_identity("request-1").with_options(options).acquire("x").await.unwrap();
    let error = other.with_options(options).acquire("x").await.unwrap_err();
    assert!(error.to_string().contains("held by request-1"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn invalid_identity_fails_every_recipe_at_once() {
    for locker in backends().await {
        let ticket = locker.acquire("t").await.unwrap().detach(HOUR).await.unwrap();
        let bad = locker.with_identity("detached lock");
        let job = async |_: &_, _| Ok::<_, Infallible>(());
        let calls = async {
            [
                bad.acquire("x").await.unwrap_err().to_string(),
                bad.try_acquire("x").await.unwrap_err().to_string(),
                bad.acquire_all(["x", "y"]).await.unwrap_err().to_string(),
                bad.permit("x", 2).await.unwrap_err().to_string(),
                bad.read("x").await.unwrap_err().to_string(),
                bad.write("x").await.unwrap_err().to_string(),
                bad.resume(&ticket).await.unwrap_err().to_string(),
                bad.campaign("x").unwrap_err().to_string(),
                bad.lead_with("x", async |_| pending::<()>().await).await.unwrap_err().to_string(),
                bad.schedule("x", Schedule::every(HOUR), job).await.unwrap_err().to_string(),
            ]
        };
        for error in timeout(MS(1), Box::pin(calls)).await.unwrap() {
            assert!(error.contains(r#"the identity "detached lock" must be"#), "{error}");
        }
        drop(bad.with_identity("good").resume(&ticket).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn many_identities_take_turns_on_a_semaphore() {
    let (cluster, locker) = one_client(1).await;
    let (before, order) = (cluster.operations(), Mutex::new(Vec::new()));
    let calls = (0..100_usize).map(async |number| {
        let caller = locker.with_identity(format!("request-{number:03}"));
        let permit = caller.permit("pool", 10).await.unwrap();
        order.lock().unwrap().push(number);
        sleep(MS(500)).await;
        permit.release().await.unwrap();
    });

    // Ten at a time need 5 s.
    timeout(SECS(7), join_all(calls)).await.unwrap();
    let order = order.into_inner().unwrap();
    assert!(order.iter().enumerate().all(|(place, number)| *number < place + 8), "{order:?}");
    let operations = cluster.operations() - before;
    assert!(operations < 2_500, "{operations}");
}

#[tokio::test(start_paused = true)]
async fn idle_or_blocked_identities_do_not_delay_a_free_permit() {
    let (_cluster, locker) = one_client(1).await;
    let _only = locker.permit("pool", 1).await.unwrap();
    let permit = async |number: usize, permits| {
        locker.with_identity(format!("request-{number}")).permit("pool", permits).await
    };

    // Half of these calls find no free permit, and none is polled again.
    let mut calls: Vec<_> = (0..20).map(|n| Box::pin(permit(n, [1, 100][n % 2]))).collect();
    for call in &mut calls {
        assert!(call.now_or_never().is_none());
    }
    drop(timeout(SECS(1), permit(20, 100)).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn busy_identities_do_not_starve_another() {
    let (_cluster, locker) = one_client(1).await;
    let workers = join_all((0..24).map(async |worker| {
        let tenant = locker.with_identity(format!("tenant-{}", worker % 8));
        loop {
            let _permit = tenant.permit("pool", 2).await.unwrap();
            sleep(MS(100)).await;
        }
    }));
    let latecomer = async {
        sleep(SECS(1)).await;
        timeout(SECS(5), locker.with_identity("late").permit("pool", 2)).await
    };
    tokio::select! {
        _ = workers => unreachable!(),
        permit = latecomer => drop(permit.unwrap().unwrap()),
    }
}
