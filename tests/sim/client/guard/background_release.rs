//! `release_in_background`.

use std::future::pending;

use quorumlock::{
    FencedGuard, LockOptions, Locker, RunError,
    sim::{LinkFaults, SimCluster},
};
use tokio::time::{Instant, sleep};

use crate::{
    fixture::{backends, new_cluster},
    support::timing::{MS, SECOND},
};

const IN_BACKGROUND: LockOptions = LockOptions::new().release_in_background(true);

async fn succeed(_: &FencedGuard) -> Result<(), RunError> {
    Ok(())
}

/// Returns a client with the option, whose round trip takes 20 ms.
async fn distant_client(cluster: &SimCluster) -> Locker {
    let client = cluster.client();
    client.set_link(0, LinkFaults::latency(10, 10));
    let builder = Locker::builder().sim_client(&client).new_fleet();
    builder.release_in_background(true).connect().await.unwrap()
}

fn is_held(cluster: &SimCluster) -> bool {
    cluster.keys(0).contains_key("quorumlock:lock:r")
}

#[tokio::test(start_paused = true)]
async fn run_and_try_run_take_one_round_trip_unless_a_call_opts_out() {
    let cluster = new_cluster(1);
    let locker = distant_client(&cluster).await;
    locker.run("first", succeed).await.unwrap();
    let waiting = locker.with_options(LockOptions::new().release_in_background(false));
    for (locker, round_trips) in [(&locker, 1), (&waiting, 2)] {
        for is_try in [false, true] {
            sleep(SECOND).await;
            assert!(!is_held(&cluster));
            let started = Instant::now();
            if is_try {
                assert_eq!(locker.try_run("r", succeed).await, Ok(Some(())));
            } else {
                locker.run("r", succeed).await.unwrap();
            }
            assert_eq!(started.elapsed().as_millis() / 20, round_trips);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_completes_the_release() {
    let cluster = new_cluster(1);
    let locker = distant_client(&cluster).await;
    locker.run("r", succeed).await.unwrap();
    assert!(is_held(&cluster));
    locker.shutdown().await;
    assert!(!is_held(&cluster));
}

#[tokio::test(start_paused = true)]
async fn lock_is_released_and_its_tasks_are_cancelled_on_every_backend() {
    for locker in backends().await {
        let locker = locker.with_options(IN_BACKGROUND.wait_timeout(SECOND));
        for _ in 0..3 {
            let tokens = async |guard: &FencedGuard| {
                Ok::<_, RunError>((guard.cancellation_token(), guard.lost_token()))
            };
            let (ended, lost) = locker.run("r", tokens).await.unwrap();
            assert!(ended.is_cancelled() && !lost.is_cancelled());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn loss_before_the_closure_ends_is_still_reported() {
    for locker in backends().await {
        let brief = locker.with_options(IN_BACKGROUND.max_hold(SECOND));
        let hung = brief.run("r", async |_| pending::<Result<(), RunError>>().await);
        assert_eq!(hung.await, Err(RunError::Lost));
        // The clock advances during the last poll, as in a process pause.
        let blocked = brief.run("r", async |_| {
            futures::FutureExt::now_or_never(tokio::time::advance(MS(1_500)));
            Ok::<_, RunError>(())
        });
        assert_eq!(blocked.await, Err(RunError::Lost));
    }
}

#[tokio::test(start_paused = true)]
async fn releases_in_flight_on_a_healthy_server_are_no_backlog() {
    let locker = distant_client(&new_cluster(1)).await;
    let task = async |task| {
        for round in 0..3 {
            let name = format!("{task}:{round}");
            let finished = locker.run(&name, async |_| Ok::<_, RunError>(Instant::now())).await;
            assert!(finished.unwrap().elapsed().is_zero());
        }
    };
    futures::future::join_all((0..300).map(task)).await;
}
