//! Checks the auto traits of public types and futures, and the redaction of owner IDs.

use std::{rc::Rc, time::Duration};

use quorumlock::{
    AcquireError, AllGuard, ConfigError, ConnectError, Election, ExtendError, FenceConnection,
    FencedGuard, FencingToken, LeadError, LockGuard, Locker, LockerBuilder, NodeEvents, NodeStatus,
    Once, OnceError, OptionsError, OwnerId, ReleaseError, RunError, Schedule,
    fenced::{
        StaleToken,
        memory::Resources,
        redis::{Fence, FencedScript, WriteError},
    },
    internal::{RedisLink, RedisNode},
};

fn is_shareable<T: Send + Sync + 'static>() {}
fn is_error<T: std::error::Error + Send + Sync + 'static>() {}
fn is_send<T: Send>(value: T) {
    drop(value);
}
fn is_sync<T: Sync>(value: T) {
    drop(value);
}

#[test]
fn all_types_can_be_shared_between_threads() {
    is_shareable::<Locker>();
    is_shareable::<LockerBuilder>();
    is_shareable::<LockGuard>();
    is_shareable::<quorumlock::SharedGuard>();
    is_shareable::<Election>();
    is_shareable::<AllGuard>();
    is_shareable::<AllGuard<FencedGuard>>();
    is_shareable::<FenceConnection>();
    is_shareable::<NodeStatus>();
    is_shareable::<NodeEvents>();
    is_shareable::<RedisNode>();
    is_shareable::<RedisLink>();
    is_shareable::<Resources<String>>();
}

#[test]
fn client_and_guards_are_unwind_safe() {
    fn check<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
    check::<(Locker, LockerBuilder, LockGuard, FencedGuard, AllGuard)>();
    check::<(Election, quorumlock::store::MemoryStore)>();
    check::<(quorumlock::sim::SimCluster, quorumlock::sim::SimClient)>();
}

#[test]
fn all_errors_can_be_boxed_and_sent() {
    is_error::<AcquireError>();
    is_error::<ExtendError>();
    is_error::<ReleaseError>();
    is_error::<ConnectError>();
    is_error::<OptionsError>();
    is_error::<ConfigError>();
    is_error::<LeadError>();
    is_error::<OnceError<Once<String>, String>>();
    is_error::<StaleToken>();
    is_error::<WriteError>();
    #[cfg(feature = "postgres")]
    is_error::<quorumlock::fenced::postgres::CheckError>();
}

/// A compile-time check that is never called.
fn every_future_is_send(locker: &Locker, builder: LockerBuilder, mut guard: LockGuard) {
    is_send(locker.acquire("a"));
    is_send(locker.try_acquire("a"));
    is_send(locker.acquire_all(["a"]));
    is_send(locker.try_acquire_all(vec![String::new()]));
    is_send(locker.acquire_all_fenced(["a"]));
    is_send(locker.run_all(["a"], async |_| Ok::<_, RunError>(())));
    is_send(locker.permit("a", 5));
    is_send(locker.try_permit("a", 5));
    is_send(async { locker.node_events().next().await });
    is_send(locker.shutdown());
    is_send(Locker::open("redis://a"));
    is_send(builder.connect());
    is_send(guard.extend(Duration::ZERO));
    is_send(guard.release());
}

/// A compile-time check of scoped locks with borrowed data.
fn every_scope_is_send(locker: Locker) {
    is_send(async move {
        let owned = String::new();
        let body = async |guard: &FencedGuard| Ok::<_, RunError>((owned.len(), guard.token()));
        locker.run("a", body).await?;
        locker.lead_with("a", async |term: &FencedGuard| (owned.len(), term.token())).await?;
        let election = locker.campaign("a")?;
        election.changed(None).await?;
        election.leader().await?;
        election.resign().await;
        Ok::<_, Box<dyn std::error::Error>>(())
    });
}

/// A compile-time check that is never called.
fn every_local_wait_is_sync(
    locker: &Locker,
    guard: &LockGuard,
    all: &AllGuard,
    election: &Election,
) {
    is_sync(locker.shutdown());
    is_sync(guard.lost());
    is_sync(guard.at_risk());
    is_sync(guard.run(async {}));
    is_sync(all.lost());
    is_sync(all.run(async {}));
    is_sync(election.changed(None));
    is_sync(election.resign());
}

/// A compile-time check that closures and futures need not be `Send`.
fn every_scope_accepts_local_data(locker: &Locker, guard: &LockGuard, all: &AllGuard) {
    let local = Rc::new(());
    let work = async || {
        drop(Rc::clone(&local));
        Ok::<_, RunError>(())
    };
    let hourly = || Schedule::every(Duration::from_hours(1));

    drop(locker.run("a", async |_| work().await));
    drop(locker.try_run("a", async |_| work().await));
    drop(locker.once("a", Duration::MAX, async |_| work().await));
    drop(locker.once_per("a", Duration::MAX, async |_| work().await));
    drop(locker.lead_with("a", async |_| work().await));
    drop(locker.schedule("a", hourly(), async |_, _| work().await));
    drop(locker.schedule_until("a", hourly(), work(), async |_, _| work().await));
    drop(guard.run(work()));
    drop(all.run(work()));
}

#[test]
fn boxes_keep_the_bounds_of_futures() {
    let _: fn(&Locker, &LockGuard, &AllGuard, &Election) = every_local_wait_is_sync;
    let _: fn(&Locker, &LockGuard, &AllGuard) = every_scope_accepts_local_data;
}

/// A compile-time check that is never called.
fn every_fenced_future_is_send(fence: &Fence, client: &FenceConnection, script: &FencedScript) {
    is_send(fence.claim(client, FencingToken::MAX));
    is_send(fence.set(client, "a", "x", FencingToken::MAX));
    is_send(fence.hset(client, "a", "f", "x", FencingToken::MAX));
    is_send(fence.run(client, script, &["a"], &[b"x"], FencingToken::MAX));
}

/// A compile-time check that is never called.
#[cfg(feature = "postgres")]
fn every_check_is_send(transaction: &tokio_postgres::Transaction<'_>) {
    is_send(quorumlock::fenced::postgres::check(transaction, "a", FencingToken::MAX));
}

#[test]
fn all_futures_can_move_between_threads() {
    let _: fn(&Locker, LockerBuilder, LockGuard) = every_future_is_send;
    let _: fn(Locker) = every_scope_is_send;
    let _: fn(&Fence, &FenceConnection, &FencedScript) = every_fenced_future_is_send;
    #[cfg(feature = "postgres")]
    let _: fn(&tokio_postgres::Transaction<'_>) = every_check_is_send;
}

#[test]
fn owner_id_is_redacted() {
    let owner = OwnerId::random();
    let whole = owner.to_string();
    let (_, secret) = whole.split_at(whole.len() / 2);
    for shown in [format!("{owner:?}"), format!("{owner:#?}")] {
        assert!(!shown.contains(secret), "{shown} shows half of {whole} or more");
    }
}
