//! The load of a client on a failing store, the calls that are never delayed, and the client's health.

use std::{assert_matches, time::Duration};

use futures::{
    StreamExt,
    future::{join, join_all},
};
use quorumlock::{Locker, NodeState, Once, sim::SimCluster};
use rand::{SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    model::{Fault, Model},
    support::timing::{HOUR, MINUTE, MS, SECOND, SECS},
};

async fn patient(model: &Model, ttl: Duration) -> Locker {
    let process = SimCluster::new(1).client();
    let locker = model.builder_in(&process).ttl(ttl).wait_timeout(HOUR).connect().await.unwrap();
    sleep(SECOND).await;
    locker
}

async fn calls_during(model: &Model, time: Duration) -> usize {
    let before = model.state().calls;
    sleep(time).await;
    model.state().calls - before
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|index| format!("{prefix}{index}")).collect()
}

/// Postpones every retry for a minute, on a store that works again at once.
async fn throttle(model: &Model, locker: &Locker) {
    model.state().outage = Some(Fault::Throttle(MINUTE));
    locker.try_acquire("throttled").await.unwrap_err();
    sleep(MS(10)).await;
    model.state().outage = None;
}

#[tokio::test(start_paused = true)]
async fn failing_store_gets_few_calls_and_the_client_recovers() {
    let faults = [Fault::LoseRequest, Fault::Reject, Fault::Throttle(SECOND)];
    for (fault, count) in faults.into_iter().flat_map(|fault| [(fault, 1), (fault, 50)]) {
        let model = Model::default();
        let locker = patient(&model, MINUTE).await;
        let guards = join_all(names("held", count).iter().map(|name| locker.acquire(name))).await;
        model.state().outage = Some(fault);
        drop(guards);
        let wanted = names("wanted", count);
        let outage = async {
            sleep(SECS(10)).await;
            let mut calls = Vec::new();
            // Releases are given up after a minute.
            for _ in 0..30 {
                calls.push(calls_during(&model, SECOND).await);
            }
            println!("{fault:?}, {count}: {} calls per minute", 2 * calls.iter().sum::<usize>());
            assert!(calls.iter().all(|calls| *calls <= 3), "{fault:?}: {calls:?}");
            model.state().outage = None;
            Instant::now()
        };
        let waiters = join_all(wanted.iter().map(|name| locker.acquire(name)));
        let (guards, ended) = join(waiters, outage).await;
        assert!(guards.iter().all(Result::is_ok) && ended.elapsed() < SECS(3), "{fault:?}");
        sleep(SECS(3) - ended.elapsed()).await;
        assert!(locker.is_ready() && model.holder("held0").is_none(), "{locker:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn successful_reads_do_not_end_the_pause_of_failing_writes() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    model.state().failing = Some(("", Fault::LoseRequest));
    let wanted = names("wanted", 50);
    let outage = async {
        sleep(SECS(10)).await;
        let calls = calls_during(&model, MINUTE).await;
        println!("{calls} calls per minute");
        assert!(calls <= 180, "{calls} calls");
        model.state().failing = None;
        Instant::now()
    };
    let (_, ended) = join(join_all(wanted.iter().map(|name| locker.acquire(name))), outage).await;
    assert!(ended.elapsed() < SECS(3));
}

#[tokio::test(start_paused = true)]
async fn repeated_calls_of_recipes_share_the_pause() {
    for (fault, limit) in [(Fault::LoseRequest, 120), (Fault::Throttle(MINUTE), 0)] {
        for recipe in ["watch", "permit", "once", "resume"] {
            let model = Model::default();
            let locker = patient(&model, MINUTE).await;
            let mut tickets = Vec::new();
            for name in names("detached", 10) {
                tickets
                    .push(locker.acquire_fenced(&name).await.unwrap().detach(HOUR).await.unwrap());
            }
            model.state().outage = Some(fault);
            let calls =
                join_all(names("x", 10).into_iter().zip(&tickets).map(async |(name, ticket)| {
                    match recipe {
                        "watch" => locker.watch_holder(&name).next().await.is_some(),
                        "permit" => locker.permit(&name, 10).await.is_ok(),
                        "once" => {
                            locker.once(&name, HOUR, async |_| Ok::<(), ()>(())).await.is_ok()
                        }
                        _ => locker.resume(ticket).await.is_ok(),
                    }
                }));
            let outage = async {
                sleep(SECS(10)).await;
                let calls = calls_during(&model, SECS(40)).await;
                assert!(calls <= limit, "{recipe}, {fault:?}: {calls} calls");
                model.state().outage = None;
                Instant::now()
            };
            let (results, ended) = join(calls, outage).await;
            let recovery = if limit == 0 { SECS(20) } else { SECS(3) };
            assert!(!results.contains(&false) && ended.elapsed() < recovery, "{recipe}, {fault:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn pause_hides_neither_an_expiry_nor_a_shutdown_from_a_watch() {
    let model = Model::default();
    let [holder, watcher] = model.clients().await;
    let _guard = holder.acquire("x").await.unwrap();
    let mut holders = watcher.watch_holder("x");
    holders.next().await.unwrap().unwrap();
    model.state().outage = Some(Fault::Throttle(MINUTE));
    assert_eq!(timeout(SECS(11), holders.next()).await, Ok(Some(None)));
    timeout(SECOND, holders.next()).await.unwrap_err();
    watcher.shutdown().await;
    assert_eq!(timeout(SECOND, holders.next()).await, Ok(None));
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn writes_to_other_keys_do_not_end_a_retry_after() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    let _held = locker.acquire("held").await.unwrap();
    model.state().failing = Some(("/lock/new", Fault::Throttle(MINUTE)));
    let waiters = (0..10).map(async |index| locker.acquire(&format!("new{index}")).await);
    let measured = async {
        sleep(SECS(10)).await;
        calls_during(&model, SECS(40)).await
    };
    let (_, calls) = join(join_all(waiters), measured).await;
    assert!(calls < 40, "{calls}");
}

#[tokio::test(start_paused = true)]
async fn successful_write_ends_a_retry_after() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    throttle(&model, &locker).await;
    locker.acquire("x").await.unwrap().release().await.unwrap();
    model.on_next_write("/lock/y", Fault::LoseRequest);
    drop(timeout(SECS(3), locker.acquire("y")).await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn acquisition_makes_the_node_writable_if_scratch_writes_are_denied() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    model.state().failing = Some(("", Fault::LoseRequest));
    locker.try_acquire("x").await.unwrap_err();
    sleep(SECS(5)).await;
    assert!(!locker.is_ready());
    model.state().failing = Some(("/probe/", Fault::Reject));
    locker.try_acquire("y").await.unwrap().release().await.unwrap();
    sleep(SECS(3)).await;
    for _ in 0..30 {
        assert!(locker.is_ready(), "{locker:?}");
        sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn retries_wait_for_retry_after() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    model.state().outage = Some(Fault::Throttle(SECS(20)));
    let outage = async {
        // The regular probe finds the outage.
        sleep(SECS(6)).await;
        assert!(!locker.is_ready());
        model.state().outage = None;
        assert_eq!(calls_during(&model, SECS(13)).await, 0);
    };
    let (guard, ()) = join(timeout(SECS(27), locker.acquire("x")), outage).await;
    drop(guard.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn pause_spares_first_requests_and_completion_records() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    throttle(&model, &locker).await;
    let calls = async {
        locker.acquire("x").await.unwrap().release().await.unwrap();
        drop(locker.acquire("y").await.unwrap());
        assert_eq!(locker.holder("y").await, Ok(None));
        model.on_next_write("/done/", Fault::LoseRequest);
        assert_eq!(locker.once("job", HOUR, async |_| Ok::<(), ()>(())).await, Ok(Once::Ran(())));
    };
    timeout(MS(180), calls).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn pause_spares_renewals_and_their_reconnection() {
    let model = Model::default();
    let locker = patient(&model, SECS(10)).await;
    let guard = locker.acquire("x").await.unwrap();
    model.state().is_down = true;
    sleep(SECS(4)).await;
    throttle(&model, &locker).await;
    model.state().needs_probe = true;
    sleep(SECS(4)).await;
    model.state().is_down = false;
    sleep(MS(400)).await;
    assert!(guard.remaining() > SECS(9), "{guard:?}");
}

#[tokio::test(start_paused = true)]
async fn pause_spares_a_shutdown() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    let guard = locker.acquire("x").await.unwrap();
    throttle(&model, &locker).await;
    model.on_next_write("/lock/x", Fault::LoseRequest);
    drop(guard);
    sleep(SECOND).await;
    assert!(model.holder("x").is_some());
    assert_eq!((locker.shutdown().await.unanswered, model.holder("x")), (vec![], None));
}

#[tokio::test(start_paused = true)]
async fn broken_keys_neither_delay_others_nor_make_the_node_unwritable() {
    for fault in [Fault::LoseRequest, Fault::Reject, Fault::Conflict] {
        let model = Model::default();
        let locker = patient(&model, MINUTE).await;
        model.state().failing = Some(("/lock/broken", fault));
        let check = async {
            for _ in 0..100 {
                sleep(MS(200)).await;
                assert!(locker.is_ready(), "{fault:?}: {locker:?}");
            }
            model.on_next_write("/lock/x", Fault::LoseRequest);
            drop(timeout(SECS(3), locker.acquire("x")).await.unwrap().unwrap());
        };
        let broken = names("broken", 10);
        tokio::select! {
            _ = join_all(broken.iter().map(|name| locker.acquire(name))) => panic!("{fault:?}"),
            () = check => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_acquires_when_a_quarantine_ends() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    model.fail_over();
    let wanted = names("wanted", 20);
    let waiters = join_all(wanted.iter().map(|name| locker.acquire(name)));
    timeout(MINUTE + MS(400), waiters).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn failing_writes_make_the_node_unwritable_until_a_scratch_write_succeeds() {
    let model = Model::default();
    let locker = patient(&model, SECS(10)).await;
    let (renewed, released) =
        (locker.acquire("a").await.unwrap(), locker.acquire("b").await.unwrap());
    model.state().is_over_quota = true;
    locker.try_acquire("x").await.unwrap_err();
    for _ in 0..30 {
        sleep(SECOND).await;
        assert_eq!(locker.nodes()[0].state, NodeState::Unwritable { why: "over quota".to_owned() });
    }
    assert_eq!(locker.diagnose().await[0].problems, ["not accepting writes: over quota"]);
    assert!(!renewed.is_lost());
    released.release().await.unwrap();
    model.state().is_over_quota = false;
    sleep(SECS(3)).await;
    assert!(locker.is_ready() && locker.diagnose().await[0].problems.is_empty());
    assert!(!model.state().slots.keys().any(|key| key.contains("/probe/")));
}

#[tokio::test(start_paused = true)]
async fn idle_client_recovers_from_unanswered_scratch_writes() {
    let model = Model::default();
    model.state().failing = Some(("", Fault::LoseReply));
    let locker = patient(&model, MINUTE).await;
    sleep(SECS(5)).await;
    assert_matches!(locker.nodes()[0].state, NodeState::Unwritable { .. }, "{locker:?}");
    model.state().failing = None;
    sleep(SECS(3)).await;
    assert!(locker.is_ready());
}

#[tokio::test(start_paused = true)]
async fn inspector_makes_no_scratch_write() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    let _guard = locker.acquire("x").await.unwrap();
    let inspector = Locker::builder().store(model.with_writes(Fault::LoseReply)).inspect_only();
    let inspector = inspector.connect().await.unwrap();
    let holder = inspector.holder("x").await.unwrap().unwrap();
    inspector.force_release("x", &holder).await.ok();
    assert_eq!(model.holder("x"), None);
    sleep(SECS(5)).await;
    assert_eq!(inspector.diagnose().await[0].problems, [""; 0]);
    assert!(!model.state().slots.keys().any(|key| key.contains("/probe/")));
}

#[tokio::test(start_paused = true)]
async fn errors_name_what_happened() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    let message = async |name: &str| locker.try_acquire(name).await.unwrap_err().to_string();
    model.on_next_write("/lock/", Fault::LoseReply);
    assert!(message("a").await.contains("[store: outcome unknown: lost reply]"));
    model.state().outage = Some(Fault::Throttle(SECOND));
    assert!(message("b").await.contains("[store: unavailable: HTTP 429]"));
    assert!(locker.diagnose().await[0].problems[0].contains("limits the requests"));

    model.state().outage = Some(Fault::SlowRequest(HOUR));
    let frozen = join_all(names("frozen", 20).iter().map(|name| message(name))).await;
    let is_named = |text: &String| text.contains("no reply") || text.contains("not responding");
    assert!(frozen.iter().all(is_named), "{frozen:?}");

    model.state().outage = Some(Fault::SlowRequest(MS(400)));
    sleep(SECS(5)).await;
    let burst = names("burst", 100);
    let last = join_all(burst.iter().map(|name| locker.try_acquire(name))).await.pop().unwrap();
    assert!(last.unwrap_err().to_string().contains("overloaded"));
}

#[tokio::test(start_paused = true)]
async fn lazy_client_waits_out_a_permanent_error() {
    let model = Model::default();
    model.state().outage = Some(Fault::Reject);
    let locker = Locker::builder().store(model).wait_timeout(SECS(20)).connect_lazy().unwrap();
    let started = Instant::now();
    let error = locker.acquire("x").await.unwrap_err();
    assert!(error.to_string().contains("HTTP 403") && started.elapsed() > SECS(19), "{error}");
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn holder_keeps_its_lock_while_one_call_in_fifty_fails() {
    for seed in 0..20 {
        let model = Model::default();
        let [holder, waiter] = model.clients().await;
        let guard = holder.acquire("x").await.unwrap();
        model.state().chaos = Some((StdRng::seed_from_u64(seed), 0.02));
        let waiting = timeout(5 * MINUTE, waiter.lead_with("x", async |_| ())).await;
        assert!(waiting.is_err() && !guard.is_lost(), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_completion_record_is_retried_at_a_falling_rate() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    let job = locker.once("job", HOUR, async |_| {
        model.state().is_full = true;
        Ok::<_, String>(())
    });
    let outage = async {
        sleep(SECS(5)).await;
        let calls = calls_during(&model, SECS(10)).await;
        model.state().is_full = false;
        calls
    };
    let (result, calls) = join(job, outage).await;
    assert_matches!(result, Ok(Once::Ran(())));
    assert!(calls < 100, "{calls} calls");
}

#[tokio::test(start_paused = true)]
async fn try_run_does_not_skip_work_behind_its_own_unanswered_write() {
    let model = Model::default();
    let locker = patient(&model, SECS(10)).await;
    model.state().failing = Some(("lock/x", Fault::LoseReply));
    locker.try_acquire("x").await.unwrap_err();

    // The release fails, so the attempt keeps the lock.
    model.state().failing = Some(("lock/x", Fault::LoseRequest));
    let recover = async {
        sleep(SECS(5)).await;
        model.state().failing = None;
    };
    let work = locker.try_run("x", async |_| Ok::<_, quorumlock::RunError>(()));
    assert_eq!(join(work, recover).await.0, Ok(Some(())));
}

#[tokio::test(start_paused = true)]
async fn try_run_does_not_skip_work_behind_its_own_failed_release() {
    let model = Model::default();
    let locker = patient(&model, SECS(10)).await;
    let guard = locker.acquire("x").await.unwrap();
    model.state().failing = Some(("lock/x", Fault::LoseRequest));
    guard.release().await.unwrap_err();

    let recover = async {
        sleep(SECS(5)).await;
        model.state().failing = None;
    };
    let work = locker.try_run("x", async |_| Ok::<_, quorumlock::RunError>(()));
    assert_eq!(join(work, recover).await.0, Ok(Some(())));
}

#[tokio::test(start_paused = true)]
async fn late_probes_leave_a_client_ready_only_while_its_writes_succeed() {
    let model = Model::default();
    let locker = patient(&model, MINUTE).await;
    model.state().probe_delay = HOUR;
    for _ in 0..100 {
        locker.acquire("x").await.unwrap().release().await.unwrap();
        sleep(MS(300)).await;
        assert!(locker.is_ready(), "{locker:?}");
    }
    model.state().outage = Some(Fault::SlowRequest(HOUR));
    sleep(SECS(9)).await;
    assert!(!locker.is_ready());
}

#[tokio::test(start_paused = true)]
async fn renewals_do_not_hide_that_insertions_hang() {
    let model = Model::default();
    let locker = patient(&model, SECS(2)).await;
    let _renewed = locker.acquire("renewed").await.unwrap();
    // This matches the scratch key too.
    model.state().failing = Some(("/pro", Fault::SlowRequest(HOUR)));
    let wanted = names("problem", 10);
    timeout(SECS(20), join_all(wanted.iter().map(|name| locker.acquire(name)))).await.unwrap_err();
    assert!(!locker.is_ready());
}
