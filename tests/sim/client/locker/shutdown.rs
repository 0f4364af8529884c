//! Shutdowns that time out, are cancelled, or cancel work.

use std::{
    future::{Ready, pending},
    pin::pin,
    time::Duration,
};

use futures::{
    FutureExt,
    future::{join, join3},
};
use quorumlock::{AcquireError, FencedGuard, LeadError, Locker, Partitions, RunError, Schedule};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    fixture::{
        DEFAULT_TTL, ROUND_TRIP, backends, connect_with, holders, impatient, new_cluster,
        one_client, pass, timed, two_clients,
    },
    logs::Logs,
    support::{
        futures::give_up_after,
        timing::{HOUR, MINUTE, MS, SECS},
    },
};

async fn endless() -> Result<(), RunError> {
    pending().await
}

#[tokio::test(start_paused = true)]
async fn shutdown_times_out_and_reports_pending_releases() {
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, impatient()).await;
    let guard = locker.acquire("r").await.unwrap();
    cluster.freeze(1);
    drop(guard);
    let (drained, took) = timed(locker.shutdown()).await;
    let left: Vec<_> =
        drained.unanswered.iter().map(|(node, left)| (node.as_str(), *left)).collect();
    assert_eq!((left, took), (vec![("n1", 1)], Duration::from_secs(2)));
    assert_eq!(holders(&cluster), [1]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_shutdown_continues() {
    let cluster = new_cluster(3);
    let locker = connect_with(&cluster, impatient()).await;
    let _guard = locker.acquire("r").await.unwrap();
    assert!(give_up_after(1, locker.shutdown()).await.is_none());
    pass(ROUND_TRIP).await;
    assert_eq!(holders(&cluster), [0; 0]);
    assert_eq!(locker.try_acquire("r").await.unwrap_err(), AcquireError::ShutDown);
}

#[tokio::test(start_paused = true)]
async fn shutdown_names_the_work_that_it_cancels_in_one_warning() {
    for locker in backends().await {
        let logs = Logs::default();
        let _capture = logs.capture_warnings();
        let single = locker.acquire("guard").await.unwrap();
        let pair = locker.acquire_all(["all:1", "all:2"]).await.unwrap();

        let work = async {
            tokio::join!(
                locker.run("run", async |_| endless().await),
                locker.lead_with("leader", async |_| endless().await),
                locker.once("once", HOUR, async |_| endless().await),
                locker.lead_partitions("parts", 1, async |_, _| pending().await),
                single.run(endless()),
                pair.run(endless()),
            )
        };
        let shutdown = sleep(MINUTE).then(|()| locker.shutdown());
        let (_, drained) = tokio::join!(Box::pin(work), shutdown);

        let names = ["all:1", "all:2", "guard", "leader", "once", "parts#partition-0", "run"];
        assert_eq!(drained.cancelled, names);
        let [warning] = &logs.messages()[..] else { panic!("{:?}", logs.messages()) };
        assert!(warning.contains(&format!("{names:?}")), "{warning}");
        assert!(warning.contains("before calling shutdown, wait for"), "{warning}");
    }
}

#[tokio::test(start_paused = true)]
async fn elections_and_plain_guards_are_not_work() {
    for locker in backends().await {
        let logs = Logs::default();
        let _capture = logs.capture_warnings();
        let election = locker.campaign("leader").unwrap();
        election.changed(None).await.unwrap();
        let mut guard = locker.acquire("plain").await.unwrap();
        guard.extend(DEFAULT_TTL).await.unwrap();
        guard.run(sleep(SECS(1))).await.unwrap();
        timeout(SECS(1), guard.run(endless())).await.unwrap_err();

        assert_eq!(locker.shutdown().await.cancelled, [""; 0]);
        assert_eq!(logs.messages(), [""; 0]);
    }
}

/// A finished job whose record cannot be written delays the cancellation by 2 s.
#[tokio::test(start_paused = true)]
async fn delayed_shutdown_still_names_the_partitions() {
    let (cluster, locker) = one_client(1).await;
    let leading =
        locker.lead_partitions_until("p", Partitions::new(1), pending::<()>(), |_, _| endless());
    let finish_and_shut_down = async {
        sleep(MINUTE).await;
        let job = async |_: &mut _| {
            cluster.freeze(0);
            Ok::<_, !>(())
        };
        timeout(MS(100), locker.once("job", HOUR, job)).await.unwrap_err();
        let shutdown = tokio::spawn({
            let locker = locker.clone();
            async move { locker.shutdown().await }
        });
        shutdown.await.unwrap()
    };
    let (led, drained) = tokio::join!(leading, finish_and_shut_down);
    assert_eq!(led, Err(LeadError::Acquire(AcquireError::ShutDown)));
    assert_eq!(drained.cancelled, ["p#partition-0"]);
}

/// Stops a leader, a job and a partition that need `time_to_finish`, and shuts down 1 s later.
async fn stop_and_shut_down(locker: &Locker, time_to_finish: Duration) -> [bool; 3] {
    let stop = CancellationToken::new();
    let work = {
        let stop = stop.clone();
        async move || {
            stop.cancelled().await;
            sleep(time_to_finish).await;
            Ok::<_, !>(())
        }
    };
    let partition_work = work.clone();
    let schedule = Schedule::every(SECS(10));
    let parts = join3(
        locker.lead_until("leader", MINUTE, stop.cancelled(), async |_| work().await),
        locker.schedule_until("job", schedule, stop.cancelled(), async |_, _| work().await),
        locker.lead_partitions_until(
            "p",
            Partitions::new(1),
            stop.cancelled(),
            async move |_, _| partition_work().await,
        ),
    );
    let shutdown = async {
        sleep(MINUTE).await;
        stop.cancel();
        sleep(SECS(1)).await;
        locker.shutdown().await
    };
    let ((leader, job, partitions), _) = tokio::join!(Box::pin(parts), shutdown);
    [leader.is_ok(), job.is_ok(), partitions.is_ok()]
}

#[tokio::test(start_paused = true)]
async fn until_methods_fail_only_if_the_shutdown_cancels_their_work() {
    for (time_to_finish, is_ok) in [(MS(500), true), (SECS(5), false)] {
        for locker in backends().await {
            assert_eq!(stop_and_shut_down(&locker, time_to_finish).await, [is_ok; 3]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_shutdowns_give_the_same_result() {
    for is_frozen in [false, true] {
        let (cluster, locker) = one_client(3).await;
        let mut work = pin!(locker.run("r", async |_| endless().await));
        timeout(SECS(1), &mut work).await.unwrap_err();
        if is_frozen {
            cluster.freeze(1);
        }

        let first = timed(locker.shutdown());
        let second = timed(pass(Duration::ZERO).then(|()| locker.shutdown()));
        let (first, second) = tokio::join!(first, second);
        assert_eq!(first, second);
        assert_eq!(first.0.cancelled, ["r"]);
        assert_eq!(first.0.unanswered.len(), usize::from(is_frozen));
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_is_no_longer_polled_is_released_at_once() {
    let (cluster, locker) = one_client(3).await;
    let mut work = pin!(locker.run("r", async |_| endless().await));
    timeout(SECS(1), &mut work).await.unwrap_err();

    let (_, took) = timed(locker.shutdown()).await;
    assert!(took <= ROUND_TRIP, "{took:?}");
    assert_eq!(holders(&cluster), [0; 0]);
    assert_eq!(work.await, Err(RunError::Lost));
}

#[tokio::test(start_paused = true)]
async fn shutdown_from_inside_the_work_releases_at_once() {
    let (cluster, locker) = one_client(3).await;
    let guard = locker.acquire("r").await.unwrap();
    let mut shutdown = pin!(locker.shutdown());
    // The work polls the shutdown once, and its future is then neither polled nor dropped.
    guard.run(give_up_after(1, shutdown.as_mut())).await.unwrap_err();
    pass(ROUND_TRIP).await;
    assert_eq!(holders(&cluster), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_readers_or_permits_is_not_work() {
    let (_cluster, locker, other) = two_clients(1).await;
    let _reader = other.acquire_shared("rw").await.unwrap();
    let _permit = other.permit("pool", 2).await.unwrap();
    let mut waiting = Box::pin(join(locker.acquire_fenced("rw"), locker.permits("pool", 2, 2)));
    timeout(SECS(1), &mut waiting).await.unwrap_err();
    assert_eq!(locker.shutdown().await.cancelled, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn synchronous_loop_sees_a_loss_through_the_future() {
    let (_cluster, locker) = one_client(1).await;
    let guard = locker.acquire("r").await.unwrap();
    for _ in 0..1_000 {
        assert!(guard.lost().now_or_never().is_none());
    }
    locker.shutdown().now_or_never();
    assert!(guard.lost().now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn biased_select_never_overlooks_a_loss() {
    let (_cluster, locker) = one_client(1).await;
    let guard = locker.acquire("r").await.unwrap();
    locker.shutdown().await;
    for _ in 0..1_000 {
        tokio::select! {
            biased;
            () = guard.lost() => {}
            () = async {} => panic!("the work ran after the loss"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn closure_is_not_called_if_the_lock_is_lost_first() {
    let (_cluster, locker) = one_client(1).await;
    // The log of the election is the last step before the call.
    let client = locker.clone();
    let shut_down = move || {
        client.shutdown().now_or_never();
        std::io::sink()
    };
    let subscriber = tracing_subscriber::fmt().with_writer(shut_down).finish();
    let _logging = tracing::subscriber::set_default(subscriber);

    let term = |_: &FencedGuard| -> Ready<()> { panic!("called without the lock") };
    assert!(locker.lead_with("l", term).await.is_err());
}
