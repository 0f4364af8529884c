//! The calls of a long-running service, from spawned tasks and from threads without a runtime.

use std::{error::Error, thread};

use futures::{FutureExt, StreamExt, executor::block_on};
use tokio::time::timeout;

use crate::{
    AcquireError, LeadError, RunError, Schedule,
    conformance::{
        context::{
            Context, HOUR, LIMIT, TTL, assert_acquirable, assert_contended, assert_waits, connect,
            eventually,
        },
        runner::{Case, cases},
    },
};

pub(super) const CASES: &[Case] = cases![
    closures_can_borrow_inside_a_spawned_task,
    watch_follows_the_holder,
    candidates_lead_one_at_a_time,
    lazy_client_waits_for_its_first_connections,
    calls_outside_a_runtime_do_not_panic,
];

type AnyError = Box<dyn Error + Send + Sync>;

async fn closures_can_borrow_inside_a_spawned_task(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let task = tokio::spawn(async move {
        let text = "borrowed".to_owned();
        let text: &str = &text;
        let borrow = a
            .run("lock", async |guard| {
                guard.run(assert_contended(&b, "lock")).await?;
                Ok::<&str, AnyError>(text)
            })
            .await?;
        assert_eq!(borrow, text);
        let failed: Result<(), AnyError> = a.run("lock", async |_| Err(text.into())).await;
        assert_eq!(failed.unwrap_err().to_string(), text);
        b.lead_with("lock", async |_| assert_contended(&a, "lock").await).await?;
        a.acquire_all_fenced(["lock"]).await?.run(assert_contended(&b, "lock")).await?;
        Ok::<(), AnyError>(())
    });
    task.await.unwrap().unwrap();
}

async fn watch_follows_the_holder(cx: &Context) {
    let leader = connect(cx.builder().identity("pod-7")).await;
    let mut holders = cx.client().await.watch_holder("leader");
    assert_eq!(holders.next().await, Some(None));
    let guard = leader.acquire("leader").await.unwrap();
    assert_eq!(holders.next().await.flatten().unwrap().identity(), "pod-7");
    drop(guard);
    assert_eq!(holders.next().await, Some(None));
}

async fn candidates_lead_one_at_a_time(cx: &Context) {
    let (a, b) = cx.long_ttl_pair().await;
    let first = a.campaign("leader").unwrap();
    let earlier = first.changed(None).await.unwrap();
    let second = b.campaign("leader").unwrap();
    assert_waits(second.changed(None)).await;
    assert!(first.is_leader() && second.leader().await.unwrap().is_some());
    first.resign().await;
    assert_eq!(first.changed(None).await, Err(LeadError::Resigned));
    assert!(second.changed(None).await.unwrap() > earlier);
    drop(second);
    assert_acquirable(&a, "leader").await;

    let last = b.campaign("leader").unwrap();
    let token = last.changed(None).await.unwrap();
    b.shutdown().await;
    assert_eq!(last.changed(token).await, Ok(None));
    assert_eq!(last.changed(None).await, Err(AcquireError::ShutDown.into()));
}

async fn lazy_client_waits_for_its_first_connections(cx: &Context) {
    let leader = connect(cx.builder().identity("pod-7")).await;
    let _guard = leader.acquire("leader").await.unwrap();
    let lazy = || cx.builder().connect_lazy().unwrap();
    assert_eq!(lazy().holder("leader").await.unwrap().unwrap().identity(), "pod-7");
    assert!(lazy().watch_holder("leader").next().await.flatten().is_some());
    assert_eq!(lazy().job("job").await, Ok(None));
    assert_contended(&lazy(), "leader").await;

    // A call that is no longer polled does not block the others.
    let client = lazy();
    let mut parked = Box::pin(client.acquire("leader"));
    assert!(parked.as_mut().now_or_never().is_none());
    assert!(timeout(LIMIT, client.holder("leader")).await.unwrap().unwrap().is_some());
}

/// On a thread without a tokio runtime, calls that need one fail instead of panicking. A lock whose
/// `release` failed there must still become free.
async fn calls_outside_a_runtime_do_not_panic(cx: &Context) {
    // That thread reads real time, so a paused clock that lags would make the locks look expired.
    tokio::time::sleep_until(std::time::Instant::now().into()).await;
    let (a, b) = cx.long_ttl_pair().await;
    let mut guard = a.acquire("x").await.unwrap();
    let other = a.acquire("y").await.unwrap();

    let calls = async move {
        let errors = [
            a.acquire("z").await.err(),
            a.acquire_all(["z"]).await.err(),
            a.permit("z", 2).await.err(),
            a.holder("z").await.err(),
            a.completions().await.err(),
            a.delete_completion("z").await.err(),
            a.wait_until_ready().await.err(),
            a.schedule("z", Schedule::every(HOUR), async |_, _| Err("ran")).await.err(),
        ];
        assert!(errors.iter().all(|error| *error == Some(AcquireError::NoRuntime)), "{errors:?}");

        a.once("z", HOUR, async |_| Ok::<(), ()>(())).await.unwrap_err();
        assert_eq!(a.watch_holder("x").next().await, None);
        assert_eq!(a.diagnose().await.len(), a.nodes().len());
        assert!(guard.extend(TTL).await.unwrap_err().to_string().contains("tokio runtime"));
        assert!(guard.release().await.unwrap_err().to_string().contains("tokio runtime"));

        // A shutdown still cancels the work under a guard.
        let (work, _) = futures::join!(other.run(std::future::pending::<()>()), a.shutdown());
        assert_eq!(work, Err(RunError::Lost));
    };

    let thread = thread::spawn(|| block_on(calls));
    eventually("the calls", async || {
        // Keeps virtual time from outrunning the thread.
        thread::sleep(std::time::Duration::from_millis(2));
        thread.is_finished()
    })
    .await;
    thread.join().unwrap();
    assert_acquirable(&b, "x").await;
}
