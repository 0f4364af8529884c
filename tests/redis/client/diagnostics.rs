//! Errors and warnings give actionable causes.

use std::{assert_matches, sync::LazyLock, thread, time::Duration};

use quorumlock::{AcquireError, LockOptions, Locker, ReleaseError, RunError};
use tokio::{
    runtime::{Builder, Runtime},
    sync::OnceCell,
    time::{Instant, sleep, timeout},
};

use crate::{
    logs::Logs,
    support::{
        Fleet, Server,
        checks::key,
        client::{builder, connect_all},
        futures::eventually_async,
        quarantine::connect_despite_quarantine,
        timing::{HALF_TTL, LIMIT, SECOND},
    },
};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn client_fails_fast_after_runtime_shutdown() {
    let server = Server::start();
    let quick = || Locker::builder().new_fleet().urls(&server.url());
    // Cover a voting node and a node that is quarantined when the runtime shuts down.
    for builder in [quick(), quick().key_prefix("new:").existing_fleet()] {
        let locker = runtime().block_on(connect_despite_quarantine(builder));
        runtime().block_on(async {
            let called = Instant::now();
            let error = locker.acquire("r").await.unwrap_err();
            assert!(called.elapsed() < HALF_TTL, "{:?}", called.elapsed());
            assert_eq!(error, AcquireError::RuntimeEnded);
            assert!(!error.is_retryable() && error.to_string().contains("runtime"), "{error}");
        });
    }
}

#[test]
fn handles_outliving_the_runtime_neither_panic_nor_hang() {
    let fleet = Fleet::start(3);
    let first = Runtime::new().unwrap();
    let connecting = builder().nodes(fleet.urls()).connect();
    let locker = first.block_on(connecting).unwrap();
    let [dropped, released, mut extended] =
        ["a", "b", "c"].map(|resource| first.block_on(locker.acquire(resource)).unwrap());
    drop(first);
    drop(dropped);

    let second = Runtime::new().unwrap();
    second.block_on(async {
        let all = async {
            let error = released.release().await.unwrap_err();
            assert_matches!(error, ReleaseError::Unconfirmed { .. }, "{error}");
            let error = extended.extend(Duration::from_secs(20)).await.unwrap_err();
            assert!(!error.is_lost(), "{error}");
            let error = locker.acquire("d").await.unwrap_err();
            assert_eq!(error, AcquireError::RuntimeEnded);
            locker.shutdown().await
        };
        timeout(LIMIT, all).await.unwrap();
    });
    drop(locker);
    drop(second);
    drop(extended);
}

static FOR_ALL_TESTS: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
static SHARED: OnceCell<Locker> = OnceCell::const_new();

/// Returns a shared client whose runtime outlives individual tests.
async fn shared(url: &str) -> &'static Locker {
    let connect = async || {
        let connecting = builder().urls(url).connect();
        FOR_ALL_TESTS.spawn(connecting).await.unwrap().unwrap()
    };
    SHARED.get_or_init(connect).await
}

#[test]
fn client_can_be_shared_across_runtimes() {
    let server = Server::start();
    for _ in 0..3 {
        thread::scope(|scope| {
            for test in 0..3 {
                let url = server.url();
                scope.spawn(move || {
                    runtime().block_on(async {
                        let locker = shared(&url).await;
                        let guard = locker.acquire(&format!("test {test}")).await.unwrap();
                        guard.release().await.unwrap();
                    });
                });
            }
        });
    }
}

#[tokio::test]
async fn error_message_includes_its_cause_once() {
    let server = Server::start();
    let builder = || Locker::builder().new_fleet().urls(&server.url());
    let error = builder().ttl(Duration::ZERO).connect().await.unwrap_err().to_string();
    assert_eq!(error.matches("TTL 0ns").count(), 1, "{error}");
    let locker = builder().connect().await.unwrap();
    let error = locker.acquire("").await.unwrap_err();
    assert_eq!(error.to_string().matches("empty").count(), 1, "{error}");
    let mut guard = locker.acquire("r").await.unwrap();
    let error = guard.extend(Duration::ZERO).await.unwrap_err().to_string();
    assert_eq!(error.matches("TTL 0ns").count(), 1, "{error}");
    let once = LockOptions::new().wait_timeout(Duration::ZERO);
    let error =
        locker.with_options(once).run("r", async |_| Ok::<_, RunError>(())).await.unwrap_err();
    assert_eq!(error.to_string().matches("held by this client").count(), 1, "{error}");
    server.del(&key("r"));
    let error = guard.release().await.unwrap_err();
    assert_eq!(error.to_string().matches("no such key").count(), 1, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn releasing_a_lost_lock_reports_node_replies() {
    let fleet = Fleet::start(3);
    let locker = connect_all(builder().nodes(fleet.urls())).await;
    for lasts in [Duration::ZERO, LIMIT] {
        let options = LockOptions::new().ttl(Duration::from_secs(6));
        let guard = locker.with_options(options).acquire("r").await.unwrap();
        crate::support::eventually("all grants", LIMIT, || {
            fleet.iter().all(|server| server.exists(&key("r")))
        });
        fleet.iter().for_each(|server| server.del(&key("r")));
        // The loss is detected either before the release or by it.
        timeout(lasts, guard.lost()).await.ok();
        // Let in-flight requests arrive.
        sleep(Duration::from_millis(50)).await;
        assert!(fleet.iter().all(|server| !server.exists(&key("r"))), "set again, and lost");
        let error = guard.release().await.unwrap_err();
        assert_matches!(error, ReleaseError::Lost { .. }, "{error}");
        let text = error.to_string();
        assert!(text.contains("no such key"), "{text}");
        assert!(!text.contains("granted") && !text.contains("released"), "{text}");
    }
}

// Use one thread so that the thread-local subscriber captures everything.
#[tokio::test]
#[ignore = "slow"]
async fn unavailable_quorum_logs_one_warning() {
    let fleet = Fleet::start(3);
    let warnings = Logs::default();
    let _log = warnings.capture_warnings();
    let locker = builder().node_timeout(SECOND).nodes(fleet.urls()).connect().await.unwrap();
    locker.acquire("r").await.unwrap().release().await.unwrap();
    for times in 1..=2 {
        fleet[0].kill();
        fleet[1].kill();
        eventually_async("the outage", LIMIT, || !locker.is_ready()).await;
        let wait = LockOptions::new().wait_timeout(Duration::from_millis(1_500));
        let waiter = locker.with_options(wait);
        let waiting = ["a", "b", "c"].map(|name| waiter.acquire(name));
        let refused = futures::future::join_all(waiting).await;
        assert!(refused.iter().all(Result::is_err));
        let messages = warnings.messages();
        let of_votes = messages.iter().filter(|text| text.contains("too few nodes are voting"));
        assert_eq!(of_votes.count(), times, "{messages:?}");
        assert!(messages.iter().any(|text| text.contains(&fleet[0].addr())), "{messages:?}");
        fleet[0].restart();
        fleet[1].restart();
        locker.acquire("r").await.unwrap().release().await.unwrap();
    }
}
