//! The identities of single calls, on the paths that the conformance cases cannot reach.

use futures::{FutureExt, future::join_all};
use quorumlock::{LockOptions, Locker, Once};
use tokio::time::{sleep, timeout};

use crate::{
    fixture::{
        DONE, backends, connect, left_behind, new_cluster, once, one_client, process, recorded_on,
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
    let _outcome = once(&locker).await.unwrap();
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
async fn any_text_is_stored_as_one_word() {
    for locker in backends().await {
        let stored = async |handle: Locker| {
            let guard = handle.acquire("x").await.unwrap();
            let holder = locker.holder("x").await.unwrap().unwrap();
            guard.release().await.unwrap();
            holder.identity().to_owned()
        };

        assert_eq!(stored(locker.with_identity("detached lock")).await, "detached_lock");
        assert_eq!(stored(locker.with_identity("POST /a\r\n\0")).await, "POST_/a___");
        assert_eq!(stored(locker.with_identity("ä".repeat(500))).await, "ä".repeat(64));

        let emptied = locker.with_identity("request-1").with_identity("");
        assert_eq!(stored(emptied).await, stored(locker.clone()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn many_identities_take_turns_on_a_semaphore() {
    let operations_of = async |identities| {
        let (cluster, locker) = one_client(1).await;
        let _all = connect(&cluster).await.permits("pool", 4, 4).await.unwrap();
        let calls = (0..identities).map(async |number| {
            locker.with_identity(format!("request-{number:03}")).permit("pool", 4).await
        });
        let mut calls = Box::pin(join_all(calls));

        // Each call first tries a permit by itself.
        timeout(SECS(1), &mut calls).await.unwrap_err();
        let before = cluster.operations();
        timeout(SECS(3), &mut calls).await.unwrap_err();
        cluster.operations() - before
    };

    let (at_limit, beyond) = (operations_of(100).await, operations_of(300).await);
    assert!(beyond < at_limit * 3 / 2, "{beyond} operations instead of {at_limit}");
}

#[tokio::test(start_paused = true)]
async fn identity_per_request_gets_permits_beside_a_busy_client() {
    let (_cluster, locker, busy) = two_clients(1).await;
    let workers = join_all((0..200).map(async |_| {
        loop {
            let _permit = busy.permit("pool", 30).await.unwrap();
            sleep(SECS(1)).await;
        }
    }));
    let requests = join_all((0..60).map(async |number| {
        sleep(SECS(2) + SECS(number) / 12).await;
        let options = LockOptions::new().wait_timeout(SECS(5));
        let caller = locker.with_identity(format!("request-{number:02}")).with_options(options);
        caller.permit("pool", 30).await.is_ok()
    }));
    tokio::select! {
        _ = workers => unreachable!(),
        served = requests => assert_eq!(served, [true; 60]),
    }
}

#[tokio::test(start_paused = true)]
async fn idle_or_blocked_identities_do_not_delay_a_free_permit() {
    let (_cluster, locker) = one_client(1).await;
    let _only = locker.permit("pool", 1).await.unwrap();
    let permit = async |number: usize, permits| {
        locker.with_identity(format!("request-{number}")).permit("pool", permits).await
    };

    // Half of these calls find no free permit, and none is polled again.
    let mut calls: Vec<_> = (0..240).map(|n| Box::pin(permit(n, [1, 200][n % 2]))).collect();
    for call in &mut calls {
        assert!(call.now_or_never().is_none());
    }
    drop(timeout(SECS(1), permit(240, 200)).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn busy_identities_do_not_starve_another() {
    let (_cluster, locker) = one_client(1).await;
    let workers = join_all((0..300).map(async |worker| {
        let tenant = locker.with_identity(format!("tenant-{}", worker % 100));
        loop {
            let _permit = tenant.permit("pool", 2).await.unwrap();
            sleep(MS(20)).await;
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
