//! What errors and warnings tell of, so that something can be done about it.

use std::{sync::LazyLock, thread, time::Duration};

use quorumlock::{AcquireError, LockOptions, Redlock, ReleaseError, WithLockError};
use tokio::{
    runtime::{Builder, Runtime},
    sync::OnceCell,
    time::{Instant, sleep, timeout},
};

use crate::{
    support::{Fleet, Server, aftermath::key},
    warnings::Warnings,
};

const SOON: Duration = Duration::from_secs(10);

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

// Field case 7: "the Redlock was shut down", or tries for 30 s.
#[test]
fn a_client_whose_runtime_has_ended_says_so_at_once() {
    let server = Server::start();
    let quick = || Redlock::builder().new_fleet().single_node(server.url());
    // One that votes, and one that waits when the runtime ends.
    for builder in [quick(), quick().key_prefix("new:").existing_fleet()] {
        let redlock = runtime().block_on(builder.connect()).unwrap();
        runtime().block_on(async {
            let called = Instant::now();
            let error = redlock.acquire("r").await.unwrap_err();
            assert!(called.elapsed() < Duration::from_secs(1), "{:?}", called.elapsed());
            assert_eq!(error, AcquireError::RuntimeEnded);
            assert!(!error.is_retryable() && error.to_string().contains("runtime"), "{error}");
        });
    }
}

// Field case 25: after the runtime of the connections nothing can be sent, and nothing may hang.
#[test]
fn what_outlives_its_runtime_neither_panics_nor_hangs() {
    let fleet = Fleet::start(3);
    let first = Runtime::new().unwrap();
    let connecting = Redlock::builder().new_fleet().nodes(fleet.urls()).connect();
    let redlock = first.block_on(connecting).unwrap();
    let [dropped, released, mut extended] =
        ["a", "b", "c"].map(|resource| first.block_on(redlock.acquire(resource)).unwrap());
    drop(first);
    drop(dropped);

    let second = Runtime::new().unwrap();
    second.block_on(async {
        let all = async {
            let error = released.release().await.unwrap_err();
            assert!(matches!(error, ReleaseError::Unconfirmed { .. }), "{error}");
            let error = extended.extend(Duration::from_secs(20)).await.unwrap_err();
            assert!(!error.is_lost(), "{error}");
            let error = redlock.acquire("d").await.unwrap_err();
            assert_eq!(error, AcquireError::RuntimeEnded);
            redlock.shutdown().await
        };
        timeout(SOON, all).await.unwrap();
    });
    drop(redlock);
    drop(second);
    drop(extended);
}

static FOR_ALL_TESTS: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
static SHARED: OnceCell<Redlock> = OnceCell::const_new();

/// As docs/operations.md advises.
async fn shared(url: &str) -> &'static Redlock {
    let connect = async || {
        let connecting = Redlock::builder().new_fleet().single_node(url).connect();
        FOR_ALL_TESTS.spawn(connecting).await.unwrap().unwrap()
    };
    SHARED.get_or_init(connect).await
}

#[test]
fn tests_with_runtimes_of_their_own_share_a_client_whose_runtime_stays() {
    let server = Server::start();
    for _ in 0..3 {
        thread::scope(|scope| {
            for test in 0..3 {
                let url = server.url();
                scope.spawn(move || {
                    runtime().block_on(async {
                        let redlock = shared(&url).await;
                        let guard = redlock.acquire(&format!("test {test}")).await.unwrap();
                        guard.release().await.unwrap();
                    });
                });
            }
        });
    }
}

// Field case 9: "invalid options", and "the lock was not acquired".
#[tokio::test]
async fn the_text_of_an_error_has_its_cause_once() {
    let server = Server::start();
    let builder = || Redlock::builder().new_fleet().single_node(server.url());
    let error = builder().ttl(Duration::ZERO).connect().await.unwrap_err().to_string();
    assert_eq!(error.matches("ttl 0ns").count(), 1, "{error}");
    let redlock = builder().connect().await.unwrap();
    let error = redlock.acquire("").await.unwrap_err();
    assert_eq!(error.to_string().matches("empty").count(), 1, "{error}");
    let mut guard = redlock.acquire("r").await.unwrap();
    let error = guard.extend(Duration::ZERO).await.unwrap_err().to_string();
    assert_eq!(error.matches("ttl 0ns").count(), 1, "{error}");
    let once = LockOptions::new().wait_timeout(Duration::ZERO);
    let error = redlock.with_lock("r", once, async |_| ()).await.unwrap_err();
    assert_eq!(error.to_string().matches("held by another owner for").count(), 1, "{error}");
    server.del(&key("r"));
    let error: WithLockError<()> =
        WithLockError::Release { value: (), error: guard.release().await.unwrap_err() };
    assert_eq!(error.to_string().matches("no such key").count(), 1, "{error}");
}

// Field case 16: "granted; granted".
#[tokio::test(flavor = "multi_thread")]
async fn a_release_of_a_lost_lock_tells_what_the_nodes_said_to_it() {
    let fleet = Fleet::start(3);
    let redlock = Redlock::builder().new_fleet().nodes(fleet.urls()).connect().await.unwrap();
    for lasts in [Duration::ZERO, SOON] {
        let options = LockOptions::new().ttl(Duration::from_secs(3));
        let guard = redlock.acquire_with("r", options).await.unwrap();
        crate::support::eventually("all grants", SOON, || {
            fleet.iter().all(|server| server.exists(&key("r")))
        });
        fleet.iter().for_each(|server| server.del(&key("r")));
        // Known before the release, or only by it.
        timeout(lasts, guard.lost()).await.ok();
        // What was on its way has arrived.
        sleep(Duration::from_millis(50)).await;
        assert!(fleet.iter().all(|server| !server.exists(&key("r"))), "set again, and lost");
        let error = guard.release().await.unwrap_err();
        assert!(matches!(error, ReleaseError::Lost { .. }), "{error}");
        let text = error.to_string();
        assert!(text.matches("no such key").count() >= 2, "{text}");
        assert!(!text.contains("granted") && !text.contains("released"), "{text}");
    }
}

// Field case 17: nothing in the log while no lock can be had. On one thread, so that all is logged here.
#[tokio::test]
async fn one_warning_says_why_no_lock_can_be_had() {
    let fleet = Fleet::start(3);
    let warnings = Warnings::default();
    let _log = tracing::subscriber::set_default(warnings.clone());
    let redlock = Redlock::builder().new_fleet().nodes(fleet.urls()).connect().await.unwrap();
    redlock.acquire("r").await.unwrap().release().await.unwrap();
    for times in 1..=2 {
        fleet[0].kill();
        fleet[1].kill();
        sleep(Duration::from_millis(100)).await;
        let wait = LockOptions::new().wait_timeout(Duration::from_millis(1_500));
        let waiting = ["a", "b", "c"].map(|name| redlock.acquire_with(name, wait));
        let refused = futures::future::join_all(waiting).await;
        assert!(refused.iter().all(Result::is_err));
        let told = warnings.told();
        let of_votes = told.iter().filter(|text| text.contains("too few nodes are voting"));
        assert_eq!(of_votes.count(), times, "{told:?}");
        assert!(told.iter().any(|text| text.contains(&fleet[0].addr())), "{told:?}");
        fleet[0].restart();
        fleet[1].restart();
        redlock.acquire("r").await.unwrap().release().await.unwrap();
    }
}
