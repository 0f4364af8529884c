//! A test double that wraps `MemoryStore`, and forwards `profile` but not `changed`.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::StreamExt;
use quorumlock::{
    Locker, Schedule,
    store::{Entry, MemoryStore, Profile, Result, Store, Stored},
};
use tokio::time::{sleep, timeout};

use crate::support::timing::{HOUR, SECOND, SECS};

#[derive(Default)]
struct Wrapper {
    inner: MemoryStore,
    reads: AtomicUsize,
    /// Whether it copies the public fields of the profile instead.
    has_own_profile: bool,
    default_ttl: Option<Duration>,
}

impl Store for Wrapper {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.inner.get(key).await
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        self.inner.put(key, expected, entry).await
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        self.inner.delete(key, expected).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        self.inner.list(prefix).await
    }

    fn profile(&self) -> Profile {
        let mut inner = self.inner.profile();
        inner.default_ttl = self.default_ttl.unwrap_or(inner.default_ttl);
        if !self.has_own_profile {
            return inner;
        }
        let mut own = Profile::new("wrapper");
        own.locality = inner.locality;
        own.has_notifications = inner.has_notifications;
        own
    }
}

/// Connects one client through the wrapper, and another to the wrapped store.
async fn connect(wrapper: &Arc<Wrapper>) -> (Locker, Locker) {
    let indirect = Locker::builder().store(Arc::clone(wrapper)).connect().await.unwrap();
    let direct = Locker::builder().store(wrapper.inner.clone()).connect().await.unwrap();
    (indirect, direct)
}

#[tokio::test(start_paused = true)]
async fn requested_run_starts_although_the_idle_job_does_not_poll() {
    let wrapper = Arc::default();
    let (indirect, direct) = connect(&wrapper).await;
    let runs = Cell::new(0);
    let job = async |_: &_, _| {
        runs.set(runs.get() + 1);
        Ok::<(), !>(())
    };
    let test = async {
        let renewed = direct.acquire("unrelated").await.unwrap();
        sleep(HOUR).await;
        renewed.release().await.unwrap();
        sleep(HOUR * 24).await;
        let reads = wrapper.reads.load(Ordering::Relaxed);
        assert!(reads < 1_000, "{reads} reads");

        for (expected, client) in [(1, &indirect), (2, &direct)] {
            client.trigger_job("job").await.unwrap();
            sleep(SECS(3)).await;
            assert_eq!(runs.get(), expected);
            sleep(HOUR).await;
        }
    };
    tokio::select! {
        Err(error) = indirect.schedule("job", Schedule::every(HOUR * 24 * 365 * 50), job) => panic!("{error}"),
        () = test => {}
    }
}

#[tokio::test(start_paused = true)]
async fn watcher_sees_a_grant_and_a_release_promptly() {
    for has_own_profile in [false, true] {
        let wrapper = Arc::new(Wrapper { has_own_profile, ..Wrapper::default() });
        let (indirect, direct) = connect(&wrapper).await;
        let mut holders = indirect.watch_holder("x").skip(1);
        assert!(timeout(SECS(100), holders.next()).await.is_err());

        let guard = direct.acquire("x").await.unwrap();
        assert!(timeout(SECOND, holders.next()).await.unwrap().flatten().is_some());
        assert!(timeout(SECS(2), holders.next()).await.is_err());

        guard.release().await.unwrap();
        assert_eq!(timeout(SECOND, holders.next()).await, Ok(Some(None)));
    }
}

#[tokio::test(start_paused = true)]
async fn store_sets_the_ttl_of_a_client_that_sets_none() {
    let builder =
        || Locker::builder().store(Wrapper { default_ttl: Some(SECS(45)), ..Wrapper::default() });
    for (builder, expected) in [
        (builder(), SECS(45)),
        (builder().renew_every(SECS(20)), SECS(45)),
        (builder().max_ttl(SECS(30)), SECS(30)),
        (builder().ttl(SECS(10)), SECS(10)),
    ] {
        let locker = builder.connect().await.unwrap();
        let validity = locker.acquire("x").await.unwrap().remaining();
        assert!(validity < expected && validity > expected - SECOND, "{validity:?}");
    }
}
