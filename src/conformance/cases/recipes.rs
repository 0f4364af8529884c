//! The recipes that the client builds on top of locks.

use std::{
    cell::{Cell, RefCell},
    future::pending,
    pin::pin,
    time::SystemTime,
};

use futures::future::join_all;
use tokio::time::sleep;

use crate::{
    FencedGuard, FencingToken, LockGuard, LockOptions, Once, OnceError, RunError, Schedule,
    conformance::{
        context::{
            Context, HOUR, POLL, SECOND, TTL, assert_acquirable, assert_contended, assert_waits,
            connect, eventually,
        },
        runner::{Case, cases},
        stopwatch::Stopwatch,
    },
};

pub(super) const CASES: &[Case] = cases![
    run_holds_the_lock_during_the_body,
    run_drops_the_body_on_loss,
    once_runs_until_the_first_success,
    once_records_nothing_after_a_loss,
    once_runs_again_after_its_record_expires,
    once_per_runs_again_in_the_next_period,
    scheduled_occurrences_run_once_despite_a_failure,
    leaders_take_turns,
    deposed_leader_campaigns_again,
    permits_are_limited,
    many_waiters_share_the_permits,
    sets_of_permits_do_not_deadlock,
    jittered_occurrences_run_once_with_their_scheduled_time,
    acquire_all_in_opposite_orders_does_not_deadlock,
    failed_acquire_all_keeps_no_lock,
    calls_work_inside_a_spawned_task,
];

async fn job(_: &mut LockGuard) -> Result<u32, ()> {
    Ok(7)
}

async fn run_holds_the_lock_during_the_body(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let body = async |_: &FencedGuard| {
        assert_contended(&b, "lock").await;
        Ok::<_, RunError>(7)
    };
    assert_eq!(a.run("lock", body).await, Ok(7));
    assert_acquirable(&b, "lock").await;
}

async fn run_drops_the_body_on_loss(cx: &Context) {
    let locker = cx.client().await;
    let options = LockOptions::new().without_renewal();
    let result =
        locker.with_options(options).run("lock", async |_| pending::<Result<(), _>>().await).await;
    assert_eq!(result, Err(RunError::Lost));
}

async fn once_runs_until_the_first_success(cx: &Context) {
    let (a, b) = cx.pair().await;
    let failing = async |_: &mut LockGuard| {
        assert_eq!(b.once("job", HOUR, job).await, Ok(Once::Running));
        Err::<(), &str>("failed")
    };
    assert_eq!(a.once("job", HOUR, failing).await, Err(OnceError::Body("failed")));
    assert_eq!(b.once("job", HOUR, job).await, Ok(Once::Ran(7)));
    assert_eq!(a.once("job", HOUR, job).await, Ok(Once::AlreadyRan));
}

async fn once_records_nothing_after_a_loss(cx: &Context) {
    let locker = connect(cx.builder().without_renewal()).await;
    let result = locker.once("job", HOUR, async |_| pending::<Result<(), ()>>().await).await;
    assert_eq!(result, Err(OnceError::Lost));
    assert_eq!(locker.completions().await, Ok(vec![]));
}

async fn once_runs_again_after_its_record_expires(cx: &Context) {
    let (a, b) = cx.pair().await;
    let started = Stopwatch::start();
    assert_eq!(a.once("job", TTL, job).await, Ok(Once::Ran(7)));
    eventually("a second run", async || b.once("job", TTL, job).await.unwrap() == Once::Ran(7))
        .await;
    assert!(started.elapsed() + POLL >= TTL);
}

async fn once_per_runs_again_in_the_next_period(cx: &Context) {
    let (a, b) = cx.pair().await;
    assert_eq!(a.once_per("hourly", HOUR, job).await, Ok(Once::Ran(7)));
    assert_eq!(b.once_per("hourly", HOUR, job).await, Ok(Once::AlreadyRan));
    let period = 5 * SECOND;
    let started = Stopwatch::start();
    assert_eq!(a.once_per("job", period, job).await, Ok(Once::Ran(7)));
    eventually("a second run", async || {
        b.once_per("job", period, job).await.unwrap() == Once::Ran(7)
    })
    .await;
    assert!(started.elapsed() > period / 2);
}

async fn leaders_take_turns(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let last = Cell::default();
    let term = async |guard: &FencedGuard| {
        let token = Some(guard.token());
        assert!(last.replace(token) < token);
        sleep(5 * POLL).await;
        assert_eq!(last.get(), token, "two leaders");
    };
    join_all([&a, &b, &a].map(async |locker| locker.lead_with("leader", term).await.unwrap()))
        .await;
}

async fn deposed_leader_campaigns_again(cx: &Context) {
    let (a, b) = cx.pair().await;
    let first = Cell::<Option<FencingToken>>::default();
    let term = async |guard: &FencedGuard| {
        if let Some(first) = first.replace(Some(guard.token())) {
            return guard.token() > first;
        }
        let holder = b.holder("leader").await.unwrap().unwrap();
        b.force_release("leader", &holder).await.unwrap();
        pending().await
    };
    assert_eq!(a.lead_with("leader", term).await, Ok(true));
}

async fn permits_are_limited(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let first = a.permit("pool", 2).await.unwrap();
    let second = b.permit("pool", 2).await.unwrap();
    assert!(a.try_permit("pool", 2).await.unwrap_err().is_contended());
    let mut waiter = pin!(b.permit("pool", 2));
    assert_waits(&mut waiter).await;
    first.release().await.unwrap();
    let _third = waiter.await.unwrap();
    second.release().await.unwrap();
    a.permit("pool", 2).await.unwrap().release().await.unwrap();
}

async fn many_waiters_share_the_permits(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let holders = Cell::new(0);
    join_all([&a, &b].repeat(20).into_iter().map(async |locker| {
        let _permit = locker.permit("pool", 5).await.unwrap();
        assert!(holders.replace(holders.get() + 1) < 5);
        sleep(POLL).await;
        holders.set(holders.get() - 1);
    }))
    .await;
}

async fn sets_of_permits_do_not_deadlock(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let _single = a.permit("pool", 5).await.unwrap();
    let held = Cell::new(1);
    join_all([(&a, 3), (&b, 3), (&a, 2), (&b, 4)].map(async |(locker, wanted)| {
        let permits = locker.permits("pool", 5, wanted).await.unwrap();
        assert_eq!(permits.guards().len(), wanted);
        held.set(held.get() + wanted);
        assert!(held.get() <= 5, "too many holders");
        sleep(POLL).await;
        held.set(held.get() - wanted);
    }))
    .await;
    assert!(!a.permits("pool", 5, 6).await.unwrap_err().is_retryable());
}

async fn jittered_occurrences_run_once_with_their_scheduled_time(cx: &Context) {
    let (a, b) = cx.pair().await;
    let starts = RefCell::new(Vec::new());
    let job = async |_: &FencedGuard, at: SystemTime| {
        at.duration_since(SystemTime::UNIX_EPOCH).map(|at| starts.borrow_mut().push(at.as_millis()))
    };

    let schedule = Schedule::every(TTL).jitter(HOUR);
    tokio::select! {
        result = a.schedule("job", schedule.clone(), job) => panic!("{result:?}"),
        result = b.schedule("job", schedule, job) => panic!("{result:?}"),
        () = eventually("two runs", async || starts.borrow().len() >= 2) => {}
    }
    let starts = starts.take();
    assert!(
        starts[0] < starts[1] && starts.iter().all(|at| at % TTL.as_millis() == 0),
        "{starts:?}"
    );
}

async fn acquire_all_in_opposite_orders_does_not_deadlock(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let is_held = Cell::new(false);
    join_all([(&a, ["x", "y"]), (&b, ["y", "x"])].map(async |(locker, names)| {
        for _ in 0..5 {
            let both = locker.acquire_all(names).await.unwrap();
            assert!(!is_held.replace(true), "two holders");
            sleep(POLL).await;
            is_held.set(false);
            both.release().await.unwrap();
        }
    }))
    .await;
}

async fn failed_acquire_all_keeps_no_lock(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let _guard = a.acquire("y").await.unwrap();
    assert!(b.try_acquire_all(["x", "y", "z"]).await.unwrap_err().is_contended());
    a.acquire_all(["x", "z"]).await.unwrap().release().await.unwrap();
}

async fn calls_work_inside_a_spawned_task(cx: &Context) {
    let locker = cx.client().await;
    let task = tokio::spawn(async move {
        locker.run("a", async |guard| Ok::<_, RunError>(guard.token())).await.unwrap();
        locker.acquire("a").await.unwrap().extend(TTL).await.unwrap();
        assert_eq!(locker.once("b", HOUR, async |_| Ok::<(), ()>(())).await, Ok(Once::Ran(())));
        assert_eq!(locker.once_per("c", HOUR, async |_| Ok::<(), ()>(())).await, Ok(Once::Ran(())));
        locker.lead_with("d", async |_| ()).await.unwrap();
        locker.acquire_all(["e", "f"]).await.unwrap().release().await.unwrap();
        let _permit = locker.permit("g", 2).await.unwrap();
        for (name, holder) in locker.holders().await.unwrap() {
            locker.force_release(&name, &holder).await.unwrap();
        }
        for key in locker.completions().await.unwrap() {
            locker.delete_completion(&key).await.unwrap();
        }
        locker.diagnose().await;
        locker.shutdown().await;
    });
    task.await.unwrap();
}

async fn scheduled_occurrences_run_once_despite_a_failure(cx: &Context) {
    let (a, b) = cx.pair().await;
    let starts: RefCell<Vec<SystemTime>> = RefCell::default();
    let job = async |_: &FencedGuard, at: SystemTime| {
        let is_retry = starts.borrow().contains(&at);
        starts.borrow_mut().push(at);
        if is_retry { Ok(()) } else { Err("first attempt") }
    };

    // On a slow store, the next occurrence can come before the retry.
    let has_moved_on = async || starts.borrow().windows(3).any(|three| three[0] == three[1]);
    tokio::select! {
        result = a.schedule("job", Schedule::every(2 * TTL), job) => panic!("{result:?}"),
        result = b.schedule("job", Schedule::every(2 * TTL), job) => panic!("{result:?}"),
        () = eventually("a retry and another start", has_moved_on) => {}
    }

    let starts = starts.take();
    assert!(starts.is_sorted() && starts.windows(3).all(|three| three[0] < three[2]), "{starts:?}");
}
