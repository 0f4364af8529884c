//! Where connections and renewal run, and what happens when that runtime is blocked or shuts down.

use std::{future::pending, thread, time::Duration};

use quorumlock::{AcquireError, Locker, LockerBuilder, RunError};
use tokio::{
    runtime::{Builder, Runtime},
    time::{Instant, timeout},
};

use crate::{
    logs::Logs,
    support::{Server, checks::key, eventually, timing::LIMIT},
};

const TTL: Duration = Duration::from_secs(2);

fn builder(server: &Server) -> LockerBuilder {
    Locker::builder().new_fleet().ttl(TTL).node_timeout(TTL.div_f32(2.0)).urls(&server.url())
}

fn multi_thread(workers: usize) -> Runtime {
    Builder::new_multi_thread().worker_threads(workers).enable_all().build().unwrap()
}

fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Whether a lock survives while its task blocks a thread of `runtime` for longer than the TTL.
fn survives_blocking(runtime: &Runtime, builder: LockerBuilder) -> bool {
    let task = runtime.spawn(async {
        let locker = builder.connect().await.unwrap();
        let guard = locker.acquire("r").await.unwrap();
        thread::sleep(TTL.mul_f32(1.25));
        !guard.is_lost()
    });
    runtime.block_on(task).unwrap()
}

#[test]
#[ignore = "slow"]
fn blocked_worker_does_not_cost_a_lock() {
    for workers in [1, 4] {
        assert!(survives_blocking(&multi_thread(workers), builder(&Server::start())));
    }
}

#[test]
#[ignore = "slow"]
fn current_thread_runtime_gets_a_dedicated_thread_only_on_request() {
    assert!(!survives_blocking(&current_thread(), builder(&Server::start())));
    assert!(survives_blocking(&current_thread(), builder(&Server::start()).dedicated_thread()));
}

#[test]
fn client_lives_as_long_as_the_given_runtime() {
    let (server, given) = (Server::start(), multi_thread(1));
    let connect = builder(&server).runtime(given.handle().clone()).connect();
    let locker = multi_thread(1).block_on(connect).unwrap();
    drop(current_thread().block_on(locker.acquire("a")).unwrap());
    drop(given);
    let error = current_thread().block_on(locker.acquire("b")).unwrap_err();
    assert_eq!(error, AcquireError::RuntimeEnded);
}

#[test]
fn thread_stops_with_the_runtime_that_connected() {
    let server = Server::start();
    let locker = multi_thread(1).block_on(builder(&server).connect()).unwrap();
    let error = current_thread().block_on(locker.try_acquire("r")).unwrap_err();
    assert_eq!(error, AcquireError::RuntimeEnded);
}

#[test]
fn thread_stops_after_releasing_the_last_guard() {
    let (server, runtime) = (Server::start(), multi_thread(1));
    let locker =
        runtime.block_on(builder(&server).ttl(LIMIT * 2).max_ttl(LIMIT * 2).connect()).unwrap();
    let guard = runtime.block_on(locker.acquire("r")).unwrap();
    drop(locker);
    // The client's only task on this runtime waits for the thread to stop.
    assert_eq!(runtime.metrics().num_alive_tasks(), 1);
    drop(guard);
    eventually("the thread to stop", LIMIT, || runtime.metrics().num_alive_tasks() == 0);
    assert!(!server.exists(&key("r")));
}

#[tokio::test(flavor = "multi_thread")]
async fn thread_logs_to_the_callers_subscriber() {
    let server = Server::with_args(&["--maxmemory-policy", "allkeys-lru"]);
    let warnings = Logs::default();
    let _default = warnings.capture_warnings();
    builder(&server).connect().await.unwrap();
    assert!(warnings.messages().iter().any(|warning| warning.contains("noeviction")));
}

#[test]
fn body_is_dropped_at_expiry_when_the_clients_runtime_has_ended_or_is_idle() {
    for ends in [true, false] {
        let server = Server::start();
        let home = current_thread();
        let locker = home.block_on(builder(&server).connect()).unwrap();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let home = thread::spawn(move || {
            home.block_on(stopped).unwrap();
            (!ends).then_some(home)
        });
        let mut expiry: Option<Instant> = None;
        let work = locker.run("r", async |guard| {
            stop.send(()).unwrap();
            expiry = Instant::now().checked_add(guard.remaining());
            pending::<Result<(), RunError>>().await
        });
        current_thread().block_on(async {
            tokio::select! {
                // First, so that this timer cannot be what wakes the body.
                biased;
                () = tokio::time::sleep(LIMIT) => panic!("the body is still running"),
                result = work => assert_eq!(result, Err(RunError::Lost)),
            }
        });
        assert!(Instant::now() >= expiry.unwrap(), "dropped while the lock was valid");
        drop(home.join().unwrap());
    }
}

#[test]
fn lost_token_is_cancelled_at_expiry_after_the_clients_runtime_has_ended() {
    let (server, home) = (Server::start(), multi_thread(1));
    let locker = home.block_on(builder(&server).connect()).unwrap();
    let guard = home.block_on(locker.acquire("r")).unwrap();
    let token = guard.lost_token();
    drop(home);
    eventually("the token to be cancelled", LIMIT, || token.is_cancelled());
    assert!(guard.is_lost());
}

#[test]
fn acquire_in_flight_returns_when_the_clients_runtime_ends() {
    let (server, home, other) = (Server::start(), multi_thread(1), multi_thread(1));
    let connect = builder(&server).wait_timeout(Duration::MAX).connect();
    let locker = home.block_on(connect).unwrap();
    server.freeze();
    let client = locker.clone();
    let waiter = other.spawn(async move { timeout(LIMIT, client.acquire("r")).await });
    eventually("the request to be sent", LIMIT, || locker.nodes()[0].in_flight == 1);
    drop(home);
    assert_eq!(other.block_on(waiter).unwrap().unwrap().unwrap_err(), AcquireError::RuntimeEnded);
}

#[test]
fn synchronous_caller_keeps_its_lock_on_a_dedicated_thread() {
    let (server, runtime) = (Server::start(), current_thread());
    let connect = |builder: LockerBuilder| runtime.block_on(builder.connect()).unwrap();
    let (plain, dedicated) =
        (connect(builder(&server)), connect(builder(&server).dedicated_thread()));
    let lost = runtime.block_on(plain.acquire("plain")).unwrap();
    let kept = runtime.block_on(dedicated.acquire("dedicated")).unwrap();
    thread::sleep(TTL.mul_f32(1.25));
    assert!(lost.is_lost() && !kept.is_lost() && server.exists(&key("dedicated")));
    runtime.block_on(kept.release()).unwrap();
}

#[test]
fn dropped_election_does_not_keep_the_thread() {
    let (server, runtime) = (Server::start(), multi_thread(1));
    let locker = runtime.block_on(builder(&server).connect()).unwrap();
    let leader = locker.campaign("r").unwrap();
    runtime.block_on(leader.changed(None)).unwrap();
    let follower = locker.campaign("r").unwrap();
    drop((locker, follower, leader));
    // The client's only task on this runtime ends with the thread.
    eventually("the thread to stop", LIMIT, || runtime.metrics().num_alive_tasks() == 0);
}

#[test]
fn election_ends_with_its_runtime() {
    let (server, runtime) = (Server::start(), multi_thread(1));
    let election = runtime.block_on(builder(&server).connect()).unwrap().campaign("r").unwrap();
    runtime.block_on(election.changed(None)).unwrap();
    drop(runtime);
    let ended = current_thread().block_on(election.changed(None));
    assert_eq!(ended, Err(AcquireError::RuntimeEnded.into()));
}

#[test]
fn revocation_does_not_depend_on_the_runtime_of_an_earlier_one() {
    let server = Server::start();
    let main = multi_thread(1);
    let locker = main.block_on(builder(&server).ttl(LIMIT).max_ttl(LIMIT).connect()).unwrap();

    let callers = [current_thread(), current_thread()];
    for (caller, name) in callers.iter().zip(["a", "b"]) {
        let locker = locker.clone();
        let task = caller.spawn(async move {
            let _guard = locker.acquire(name).await.unwrap();
            let holder = locker.holder(name).await.unwrap().unwrap();
            locker.revoke(name, &holder).await.unwrap().done()
        });
        assert_eq!(caller.block_on(task).unwrap(), 1);
    }
}
