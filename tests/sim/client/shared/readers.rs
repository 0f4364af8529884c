//! Readers, in virtual time. `conformance` has the cases that concern every backend.

use std::{assert_matches, cell::Cell, pin::pin, time::Duration};

use futures::future::join_all;
use quorumlock::{
    AcquireError, JobOutcome, LockOptions, Locker, LockerBuilder, Once, OnceError, RunError,
    Schedule,
    fenced::memory::Resources,
    sim::{LinkFaults, SimCluster},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    fixture::{
        DEFAULT_TTL, KEY, QUARANTINE, backends, connect, connect_in, connect_with, left_behind,
        new_cluster, new_fleet, once, patient, process, set_round_trip, timed, two_clients,
    },
    support::timing::{MINUTE, MS, SECOND, SECS},
};

async fn read(locker: &Locker) -> Result<(), RunError> {
    locker.run_shared("r", async |_| Ok(())).await
}

/// Keeps overlapping readers in the lock, until it is dropped.
async fn read_without_a_gap(lockers: &[Locker], hold: Duration) -> ! {
    join_all(lockers.iter().zip(0..).map(async |(locker, index)| {
        sleep(hold / 3 * index).await;
        loop {
            let Ok(guard) = locker.acquire_shared("r").await else { continue };
            sleep(hold + MS(70) * index).await;
            guard.release().await.ok();
        }
    }))
    .await;
    unreachable!("the readers never stop")
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn neither_readers_nor_writers_starve() {
    let cluster = new_cluster(3);
    let mut tasks = JoinSet::new();
    for task in 0..18 {
        let locker = connect(&cluster).await;
        tasks.spawn(async move {
            for _ in 0..20 {
                let called = Instant::now();
                let _guard = match task {
                    0 | 1 => locker.acquire("r").await.unwrap(),
                    _ => locker.acquire_shared("r").await.unwrap(),
                };
                assert!(called.elapsed() < MS(700), "task {task}: {:?}", called.elapsed());
                sleep(MS(100)).await;
            }
        });
    }
    tasks.join_all().await;
    sleep(MS(10)).await;
    assert_eq!(left_behind(&cluster), [""; 0]);
}

async fn assert_writer_gets_its_turn(
    nodes: usize,
    settings: fn() -> LockerBuilder,
    fault: fn(&SimCluster),
) {
    let cluster = new_cluster(nodes);
    let mut lockers = Vec::new();
    for _ in 0..4 {
        let process = cluster.client();
        (0..nodes).for_each(|node| process.set_link(node, LinkFaults::latency(1, 20)));
        lockers.push(connect_in(&process, settings()).await);
    }
    fault(&cluster);

    let writing = async {
        for _ in 0..3 {
            sleep(SECS(7)).await;
            let (guard, waited) = timed(lockers[0].acquire("r")).await;
            assert!(guard.is_ok() && waited < SECS(3), "{guard:?} after {waited:?}");
        }
    };
    tokio::select! {
        () = writing => {}
        never = read_without_a_gap(&lockers[1..], SECOND) => never,
    }
}

#[tokio::test(start_paused = true)]
async fn writer_gets_its_turn_with_a_node_down() {
    assert_writer_gets_its_turn(3, new_fleet, |cluster| cluster.crash(0)).await;
}

#[tokio::test(start_paused = true)]
async fn writer_gets_its_turn_with_raw_keys() {
    for nodes in [1, 3] {
        assert_writer_gets_its_turn(nodes, || new_fleet().raw_lock_keys(), |_| ()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writer_gets_its_turn_without_the_permissions_for_queues() {
    assert_writer_gets_its_turn(1, new_fleet, |cluster| cluster.deny_command(0, "TIME")).await;
}

#[tokio::test(start_paused = true)]
async fn only_a_waiting_writer_keeps_readers_from_a_raw_key() {
    let locker = connect_with(&new_cluster(3), new_fleet().raw_lock_keys()).await;
    let reader = locker.acquire_shared("r").await.unwrap();
    locker.try_acquire("r").await.unwrap_err();
    assert_eq!(locker.try_run("r", async |_| Ok::<_, RunError>(())).await, Ok(None));
    let other = locker.try_acquire_shared("r").await.unwrap();
    assert_eq!(locker.holders_of(["r"]).await.unwrap().len(), 2);

    timeout(SECOND, locker.acquire("r")).await.unwrap_err();
    drop((reader, other));
    sleep(SECOND).await;
    assert!(locker.try_acquire_shared("r").await.unwrap_err().is_contended());
    assert_eq!(locker.holder("r").await.unwrap(), None);
    sleep(SECS(4)).await;
    drop(locker.try_acquire_shared("r").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn reader_gives_up_a_minority_of_votes_to_an_earlier_writer() {
    let cluster = new_cluster(3);
    let ((writing, writer), reader) = (process(&cluster).await, connect(&cluster).await);
    cluster.crash(2);
    // The writer gets the first node, and the reader the second.
    writing.set_link(1, LinkFaults::latency(50, 50));
    let reading = async {
        sleep(MS(10)).await;
        read(&reader).await
    };

    let both = async { tokio::join!(async { writer.acquire("r").await.map(drop) }, reading) };
    let (written, read) = timeout(SECS(2), both).await.unwrap();
    assert!(written.is_ok() && read.is_ok());
}

#[tokio::test(start_paused = true)]
async fn pairs_cost_one_operation_each_way() {
    let (cluster, a, _) = two_clients(3).await;
    let _other = a.acquire_shared("r").await.unwrap();
    sleep(SECOND).await;
    let before = cluster.operations();
    read(&a).await.unwrap();
    a.run("w", async |_| Ok::<_, RunError>(())).await.unwrap();
    assert_eq!(cluster.operations() - before, 2 * 2 * 3);
}

#[tokio::test(start_paused = true)]
async fn many_readers_enter_in_a_few_round_trips() {
    let cluster = new_cluster(3);
    let (process, locker) = process(&cluster).await;
    set_round_trip(&cluster, &process, 10);
    let (guards, took) = timed(join_all((0..64).map(|_| locker.acquire_shared("r")))).await;
    assert!(guards.iter().all(Result::is_ok) && took <= MS(130), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn wait_for_readers_does_not_count_towards_max_hold() {
    for locker in backends().await {
        let reader = locker.acquire_shared("r").await.unwrap();
        let options = LockOptions::new().max_hold(MINUTE).wait_timeout(MINUTE);
        let limited = locker.with_options(options);
        let work = async |_: &_| {
            sleep(SECS(59)).await;
            Ok::<_, RunError>(())
        };
        let (written, ()) = tokio::join!(limited.run("r", work), async {
            sleep(SECS(54)).await;
            drop(reader);
        });
        written.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn reader_excludes_the_late_write_of_a_stopped_writer() {
    for locker in backends().await {
        let data = Resources::<u32>::new();
        let stopped = locker.acquire_fenced("r").await.unwrap().token();
        let first = locker.run_shared("r", async |first| {
            let second = locker.run_shared("r", async |second| {
                data.exclude_writers("r", second);
                Ok::<_, RunError>(())
            });
            second.await?;
            data.exclude_writers("r", first);
            assert_eq!(first.fencing_token(), None);
            Ok::<_, RunError>(data.write("r", stopped, |value| *value = 1))
        });
        first.await.unwrap().unwrap_err();

        let next = locker.acquire_fenced("r").await.unwrap();
        data.write("r", next.token(), |value| *value = 2).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn nested_reader_enters_or_fails_at_once() {
    for locker in backends().await {
        let outer = locker.run_shared("r", async |_| {
            read(&locker).await?;
            sleep(SECS(2)).await;

            let (nested, took) = timed(read(&locker)).await;
            let error = nested.unwrap_err();
            assert!(error.is_contended() && took < MS(100), "{error} after {took:?}");
            assert!(error.to_string().contains("pass its guard down"), "{error}");
            let error = locker.acquire("r").await.unwrap_err();
            assert!(error.to_string().contains("cannot become a writer"), "{error}");
            Ok::<_, RunError>(())
        });
        let (outer, writer) = tokio::join!(outer, async {
            sleep(SECOND).await;
            locker.acquire("r").await
        });
        assert!(outer.is_ok() && writer.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_names_a_reader() {
    let cluster = new_cluster(3);
    let reader = connect_with(&cluster, new_fleet().identity("export")).await;
    let other = connect(&cluster).await;
    let _reading = reader.acquire_shared("r").await.unwrap();

    let brief = other.with_options(LockOptions::new().wait_timeout(SECOND));
    let (late_reader, writer) = tokio::join!(
        async {
            sleep(SECOND).await;
            brief.acquire_shared("r").await.unwrap_err().to_string()
        },
        other.acquire("r"),
    );
    assert!(writer.unwrap_err().to_string().contains("held by readers, including export"));
    assert!(
        late_reader.contains("including export") && late_reader.contains("a writer is waiting")
    );
}

#[tokio::test(start_paused = true)]
async fn readers_reclaim_their_entries_after_a_data_loss() {
    let cluster = new_cluster(1);
    let (a, b) = (connect_with(&cluster, patient()).await, connect_with(&cluster, patient()).await);
    let guards = [a.acquire_shared("r").await.unwrap(), b.acquire_shared("r").await.unwrap()];
    cluster.flush_all(0);
    sleep(QUARANTINE + DEFAULT_TTL).await;

    for guard in guards {
        assert!(b.try_acquire("r").await.unwrap_err().is_contended());
        guard.release().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn evicted_list_is_restored_with_each_reader() {
    let cluster = new_cluster(1);
    cluster.set_eviction_policy(0, "volatile-lru");
    let locker = connect_with(&cluster, patient()).await;
    let guards = join_all((0..3).map(async |_| locker.acquire_shared("r").await.unwrap())).await;

    for (guard, remaining) in guards.into_iter().zip([3, 2, 1]) {
        cluster.evict(0, |key| key == KEY);
        assert_eq!(locker.holders_of(["r"]).await.unwrap().len(), remaining);
        assert!(locker.try_acquire("r").await.unwrap_err().is_contended());
        guard.release().await.unwrap();
    }
    drop(locker.try_acquire("r").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn reader_excludes_writers_after_the_clock_is_set_back() {
    let (cluster, a, b) = two_clients(1).await;
    let earlier = [a.acquire_shared("r").await.unwrap(), a.acquire_shared("r").await.unwrap()];
    cluster.jump_clock(0, -25_000);
    let reader = a.acquire_shared("r").await.unwrap();
    for guard in earlier {
        guard.release().await.unwrap();
    }

    assert!(b.try_acquire("r").await.unwrap_err().is_contended());
    sleep(3 * DEFAULT_TTL).await;
    reader.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn revoked_reader_blocks_writers_and_cannot_return() {
    let (cluster, a, b) = two_clients(3).await;
    let (revoked, other) = (a.acquire_shared("r").await.unwrap(), {
        sleep(MS(10)).await;
        a.acquire_shared("r").await.unwrap()
    });
    let oldest = b.holder("r").await.unwrap().unwrap();
    b.revoke("r", &oldest).await.unwrap();
    // The reader restores its key only on this node.
    cluster.delete_key(0, KEY);

    timeout(DEFAULT_TTL / 2, revoked.lost()).await.unwrap();
    other.release().await.unwrap();
    drop(revoked);
    assert!(b.holder("r").await.unwrap().unwrap().is_revoked());
    let (writer, waited) = timed(b.acquire("r")).await;
    assert!(writer.is_ok() && waited > SECS(4), "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn freeing_the_last_reader_wakes_a_writer() {
    let (_cluster, a, b) = two_clients(3).await;
    let _reader = a.acquire_shared("r").await.unwrap();
    let mut writer = pin!(b.acquire("r"));
    timeout(MS(100), &mut writer).await.unwrap_err();

    b.force_release("r", &b.holder("r").await.unwrap().unwrap()).await.unwrap();
    drop(timeout(MS(100), writer).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn once_waits_for_readers_unless_the_job_has_run() {
    for locker in backends().await {
        let reader = locker.acquire_shared("r").await.unwrap();
        let (result, waited) = timed(once(&locker)).await;
        let Err(OnceError::Acquire(error @ AcquireError::Contended(_))) = result else {
            panic!("{result:?}");
        };
        assert!(waited >= SECS(30) && error.to_string().contains("readers"), "{error}");

        let (result, ()) = tokio::join!(once(&locker), async {
            sleep(SECS(2)).await;
            drop(reader);
        });
        assert_eq!(result, Ok(Once::Ran(7)));

        let _reader = locker.acquire_shared("r").await.unwrap();
        assert_eq!(timeout(SECOND, once(&locker)).await, Ok(Ok(Once::AlreadyRan)));
    }
}

#[tokio::test(start_paused = true)]
async fn once_does_not_take_an_unreadable_holder_for_the_job() {
    let (cluster, a, b) = two_clients(3).await;
    let reader = a.acquire_shared("r").await.unwrap();
    sleep(MS(10)).await;
    // The remaining nodes show no quorum until the reader's next renewal.
    cluster.delete_key(0, KEY);
    cluster.crash(1);

    let (result, ()) = tokio::join!(once(&b), async {
        sleep(SECS(2)).await;
        drop(reader);
    });
    assert_eq!(result, Ok(Once::Ran(7)));
}

#[tokio::test(start_paused = true)]
async fn job_that_may_not_wait_does_not_queue_behind_readers() {
    for locker in backends().await {
        let _reader = locker.acquire_shared("r").await.unwrap();
        let hasty = locker.with_options(LockOptions::new().wait_timeout(Duration::ZERO));
        let (result, waited) = timed(once(&hasty)).await;
        assert_matches!(result, Err(OnceError::Acquire(AcquireError::Contended(_))));
        assert!(waited < MS(100), "{waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn schedule_runs_between_overlapping_readers() {
    for locker in backends().await {
        let runs = Cell::new(0);
        let job = async |_: &_, _| {
            runs.set(runs.get() + 1);
            Ok::<_, RunError>(())
        };
        let readers = [locker.clone(), locker.clone()];
        tokio::select! {
            _ = timeout(4 * MINUTE + SECS(30), locker.schedule("r", Schedule::every(MINUTE), job)) => {}
            never = read_without_a_gap(&readers, SECS(20)) => never,
        }
        assert!(runs.get() >= 4, "{} runs", runs.get());
    }
}

#[tokio::test(start_paused = true)]
async fn reader_is_no_running_job() {
    let cluster = new_cluster(3);
    let process = cluster.client();
    let crashing = connect_in(&process, new_fleet().identity("host")).await;
    let reader = connect_with(&cluster, new_fleet().identity("host")).await;
    let standby = connect(&cluster).await;

    let has_started = Cell::new(false);
    let hang = async |_: &_, _| -> Result<(), RunError> {
        has_started.set(true);
        std::future::pending().await
    };
    let schedule = Schedule::every(10 * MINUTE);
    let mut first = pin!(process.run(crashing.schedule("r", schedule.clone(), hang)));
    while !has_started.get() {
        timeout(SECOND, &mut first).await.unwrap_err();
    }
    process.kill();
    let _reading = reader.acquire_shared("r").await.unwrap();

    let status = reader.job("r").await.unwrap().unwrap();
    assert_eq!(status.last_run.unwrap().outcome, JobOutcome::Interrupted);

    // The standby queues for the retry, which keeps further readers out.
    let retry = standby.schedule("r", schedule, async |_, _| Ok::<_, RunError>(()));
    tokio::select! {
        _ = retry => unreachable!(),
        () = async {
            sleep(SECS(20)).await;
            assert!(reader.try_acquire_shared("r").await.unwrap_err().is_contended());
        } => {}
    }
}

#[tokio::test(start_paused = true)]
async fn reader_is_no_leader() {
    use futures::StreamExt;

    for locker in backends().await {
        let reader = locker.acquire_shared("r").await.unwrap();
        let mut leaders = locker.watch_holder("r");
        assert_eq!(leaders.next().await, Some(None));
        let election = locker.campaign("r").unwrap();
        assert_eq!(election.leader().await.unwrap(), None);
        timeout(SECS(5), leaders.next()).await.unwrap_err();

        drop(reader);
        assert!(leaders.next().await.flatten().is_some_and(|leader| !leader.is_reader()));
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_stops_every_reader_of_a_name() {
    for locker in backends().await {
        let work = async || {
            locker
                .run_shared("r", async |guard| {
                    let token = guard.cancellation_token();
                    token.cancelled().await;
                    Ok::<_, RunError>(())
                })
                .await
        };
        let (results, drained) = tokio::join!(join_all([work(), work(), work()]), async {
            sleep(SECOND).await;
            locker.shutdown().await
        });
        assert_eq!(
            results,
            [Err(RunError::Lost), Err(RunError::Lost), Err(RunError::Lost)],
            "{drained:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn reader_that_joins_after_the_clock_is_set_back_excludes_writers() {
    let (cluster, readers, writer) = two_clients(1).await;
    let first = readers.acquire_shared("r").await.unwrap();
    let second = readers.acquire_shared("r").await.unwrap();

    cluster.jump_clock(0, -60_000);
    let last = readers.acquire_shared("r").await.unwrap();
    first.release().await.unwrap();
    second.release().await.unwrap();

    assert!(writer.try_acquire("r").await.unwrap_err().is_contended());
    last.release().await.unwrap();
}
