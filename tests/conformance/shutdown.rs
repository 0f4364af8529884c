//! A shutdown beside work that blocks its thread.

use quorumlock::{LockOptions, Locker, RunError, internal::conformance::assert_contended};

use crate::support::{blocked::Blocker, timing::MINUTE};

/// Shuts `locker` down.
pub(crate) async fn keeps_only_the_locks_of_blocked_work(locker: &Locker, other: &Locker) {
    let patient = locker.with_options(LockOptions::new().ttl(MINUTE));
    let _plain = patient.acquire("plain").await.unwrap();
    let pair = patient.acquire_all(["blocked:1", "blocked:2"]).await.unwrap();
    let blocker = Blocker::default();
    let blocking = blocker.clone();
    let work = blocker.start(Box::pin(async move { pair.run(async { blocking.block() }).await }));

    assert_eq!(locker.shutdown().await.cancelled, ["blocked:1", "blocked:2"]);
    drop(other.acquire("plain").await.unwrap());
    assert_contended(other, "blocked:1").await;
    assert_contended(other, "blocked:2").await;

    assert_eq!(work.finish().await, Err(RunError::Lost));
}
