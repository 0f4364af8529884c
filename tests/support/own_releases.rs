//! Checks that a backlog of a client's own releases refuses none of its calls.

use std::{future::pending, time::Duration};

use futures::{StreamExt, future::try_join_all, stream};
use quorumlock::{LockGuard, LockOptions, Locker, Once, RunError};
use tokio::sync::oneshot;

use super::timing::HOUR;

const BACKLOG: usize = 2_500;
const PERMITS: usize = 32;

/// Drops many guards, and at once requests the last ones again with each call that does not wait.
///
/// `other` is a second client. The TTL of both must outlast the test.
pub async fn assert_backlog_refuses_no_call(locker: &Locker, other: &Locker) {
    let take = async |index: usize| locker.acquire(&format!("backlog-{index}")).await.unwrap();
    let mut guards: Vec<LockGuard> = stream::iter(0..BACKLOG).map(take).buffered(8).collect().await;
    for name in ["run", "plain", "fenced", "set"] {
        guards.push(locker.acquire(name).await.unwrap());
    }
    // The search for the client's only permit is refused at first, and then reads all slots.
    let _other_permits =
        try_join_all((1..PERMITS).map(|_| other.permit("pool", PERMITS))).await.unwrap();
    guards.push(locker.permit("pool", PERMITS).await.unwrap());
    guards.push(locker.acquire_shared("was-read").await.unwrap());
    guards.push(locker.acquire_fenced("was-written").await.unwrap().into());

    let (started, has_started) = oneshot::channel();
    let mut job = Box::pin(locker.once("job", HOUR, async |_| {
        started.send(()).unwrap();
        pending::<Result<(), ()>>().await
    }));
    tokio::select! {
        result = &mut job => panic!("the job ended: {result:?}"),
        result = has_started => result.unwrap(),
    }

    drop((guards, job));
    let impatient = locker.with_options(LockOptions::new().wait_timeout(Duration::ZERO));
    let (run, once, plain, fenced, set, permit, write, read) = tokio::join!(
        locker.try_run("run", async |_| Ok::<(), RunError>(())),
        locker.once("job", HOUR, async |_| Ok::<(), ()>(())),
        locker.try_acquire("plain"),
        locker.try_acquire_fenced("fenced"),
        locker.try_acquire_all(["set"]),
        locker.try_permit("pool", PERMITS),
        impatient.acquire_fenced("was-read"),
        impatient.acquire_shared("was-written"),
    );
    let errors = [plain.err(), fenced.err(), set.err(), permit.err(), write.err(), read.err()];
    let errors: Vec<_> = errors.iter().flatten().map(ToString::to_string).collect();
    assert_eq!((run, once, errors), (Ok(Some(())), Ok(Once::Ran(())), Vec::new()));
}
