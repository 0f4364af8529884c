//! The I/O thread, and runtimes that block or shut down.

use quorumlock::AcquireError;
use tokio::runtime::{Builder, Runtime};

use super::*;
use crate::support::eventually;

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

#[test]
#[ignore = "slow"]
fn io_thread_stops_after_the_last_guard_is_released() {
    let (etcds, parent) = (Etcds::start(1), runtime());
    let (locker, proxy) = parent.block_on(connect_by_proxy(&etcds));
    let guards = parent.block_on(hold(&locker, 1));
    drop(locker);
    parent.block_on(wait_for_renewal(&guards));
    // The only task on the parent runtime is the one that ends with the thread.
    assert_eq!(parent.metrics().num_alive_tasks(), 1);
    drop(guards);
    eventually("the thread to stop", LIMIT, || parent.metrics().num_alive_tasks() == 0);
    eventually("the connection to close", LIMIT, || proxy.open() == 0);
    assert!(etcds.calls(0, "LeaseRevoke") > 0);
}

#[test]
fn runtime_shutdown_fails_waiters_and_cancels_lost_tokens_at_expiry() {
    let (etcds, parent, other) = (Etcds::start(1), runtime(), runtime());
    let locker = parent.block_on(connect(&etcds));
    let guard = other.block_on(locker.with_options(ttl(4_000)).acquire("r")).unwrap();
    let lost = guard.lost_token();
    let client = locker.clone();
    let waiter = other.spawn(async move { client.acquire("r").await });
    other.block_on(async { wait_for_keys(&mut observer(&etcds).await, 2).await });
    drop(parent);
    assert!(!lost.is_cancelled() || guard.is_lost());
    assert_eq!(other.block_on(waiter).unwrap().unwrap_err(), AcquireError::RuntimeEnded);
    assert_eq!(other.block_on(locker.try_acquire("s")).unwrap_err(), AcquireError::RuntimeEnded);
    eventually("the lost token to be cancelled", LIMIT, || lost.is_cancelled());
}
