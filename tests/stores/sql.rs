//! The cases that SQLite and MySQL share.

use std::{thread, time::Duration};

use futures::{FutureExt, StreamExt, future::try_join_all, stream};
use quorumlock::{
    LockGuard, Locker,
    store::{Entry, Locality, MemoryStore, Probe, Profile, Result, Store, Stored},
};
use tokio::time::{Instant, sleep};

use crate::support::timing::{HOUR, MINUTE, MS, SECS};

pub(crate) async fn ten_clients_start_together(url: &str) {
    let starts = (0..10).map(async |index| {
        let locker =
            Locker::builder().urls(url).new_fleet().connect_timeout(SECS(30)).connect().await?;
        assert!(locker.is_ready(), "{locker:?}");
        locker.acquire(&format!("name-{index}")).await.unwrap().release().await.unwrap();
        Ok::<_, quorumlock::ConnectError>(())
    });
    try_join_all(starts).await.unwrap();
}

/// The application blocks its only worker for longer than the TTL, and then acquires other locks in a burst.
pub(crate) async fn thousand_locks_survive_a_busy_application(locker: &Locker) {
    let acquire = async |index: u32| locker.acquire(&format!("held-{index}")).await.unwrap();
    let guards: Vec<LockGuard> = stream::iter(0..1_000).map(acquire).buffered(16).collect().await;
    tokio::spawn(async { thread::sleep(SECS(11)) }).await.unwrap();
    // Renewals go first, so they can delay the burst for long on a busy machine.
    let locker = locker.with_options(quorumlock::LockOptions::new().wait_timeout(SECS(300)));
    let burst = async |index: u32| drop(locker.acquire(&format!("burst-{index}")).await.unwrap());
    stream::iter(0..1_000).for_each_concurrent(200, burst).await;
    assert_eq!(guards.iter().filter(|guard| guard.is_lost()).count(), 0);
}

/// Stands in for an SQL store in virtual time. Concurrent writes share a commit of 50 ms.
struct SlowCommits {
    entries: MemoryStore,
    profile: Profile,
}

impl Store for SlowCommits {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        self.entries.get(key).await
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        sleep(MS(50)).await;
        self.entries.put(key, expected, entry).await
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        self.entries.delete(key, expected).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        self.entries.list(prefix).await
    }

    fn profile(&self) -> Profile {
        self.profile.clone()
    }
}

/// Requires paused time.
pub(crate) async fn renewals_share_one_commit(mut profile: Profile, count: u32) {
    profile.locality = Locality::Shared;
    let store = SlowCommits { entries: MemoryStore::new(), profile };
    let locker = Locker::builder()
        .store(store)
        .ttl(MINUTE)
        .max_ttl(MINUTE)
        .without_renewal()
        .connect()
        .await
        .unwrap();
    let acquire = async |index: u32| locker.acquire(&index.to_string()).await;
    let mut guards = try_join_all((0..count).map(acquire)).await.unwrap();

    let started = Instant::now();
    try_join_all(guards.iter_mut().map(|guard| guard.extend(MINUTE))).await.unwrap();
    assert_eq!(started.elapsed(), MS(50));
}

pub(crate) async fn sweep_deletes_only_expired_rows(store: &impl Store) {
    store.probe(&Probe::default()).await.unwrap();
    let put = async |key: &str, ttl: Duration| {
        store.put(key, None, &Entry::new(None, ttl, "")).await.unwrap().unwrap()
    };
    put("kept", HOUR).await;
    let mut greatest = 0;
    for index in 0..1_100 {
        greatest = put(&format!("expired-{index}"), MS(1)).await;
    }
    sleep(MS(5)).await;
    store.sweep("").await.unwrap();
    assert_eq!(store.list("").await.unwrap().len(), 1);
    assert!(put("expired-1099", HOUR).await > greatest);
}

/// Defines the test of a fencing check, whose code is the same for both databases.
macro_rules! check_fences {
    ($module:ident, $pool:expr) => {{
        use quorumlock::{
            FencingToken,
            fenced::sqlx::{CheckError, $module},
        };
        let pool = $pool;
        sqlx::raw_sql($module::MIGRATION).execute(&pool).await.unwrap();
        sqlx::raw_sql("CREATE TABLE log (token BIGINT)").execute(&pool).await.unwrap();
        let write = async |resource: &str, token: u64| {
            let mut transaction = pool.begin().await?;
            sqlx::query("INSERT INTO log VALUES (1)").execute(&mut *transaction).await?;
            let transaction =
                $module::check(transaction, resource, FencingToken::new(token)).await?;
            Ok::<(), CheckError>(transaction.commit().await?)
        };
        for (resource, token) in [("a", 5), ("a", 5), ("a", 7), ("A", 1), ("a ", 1), ("a'\0", 1)] {
            write(resource, token).await.unwrap();
        }
        assert!(write("a", 6).await.unwrap_err().is_stale());
        std::assert_matches!(write("a", 1 << 53).await, Err(CheckError::TooLarge { .. }));

        // A stale check that starts during a newer transaction must see its fence.
        let newer =
            $module::check(pool.begin().await.unwrap(), "a", FencingToken::new(9)).await.unwrap();
        let commit = async {
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            newer.commit().await.unwrap();
        };
        assert!(tokio::join!(write("a", 8), commit).0.unwrap_err().is_stale());

        // A rejected check must not keep the resource locked on its idle connection.
        let mut idle = pool.acquire().await.unwrap();
        let stale = sqlx::Connection::begin(&mut *idle).await.unwrap();
        assert!($module::check(stale, "a", FencingToken::new(1)).await.unwrap_err().is_stale());
        drop($module::check(pool.begin().await.unwrap(), "a", FencingToken::new(9)).await.unwrap());
        let count = sqlx::query_scalar::<_, i64>("SELECT count(*) FROM log").fetch_one(&pool).await;
        assert_eq!(count.unwrap(), 6, "a rejected transaction was committed");
    }};
}
pub(crate) use check_fences;

/// Drops a call after it was polled this often, with time for a reply in between.
pub(crate) async fn cancel_after(polls: u32, call: impl Future) {
    let mut call = std::pin::pin!(call);
    for _ in 0..polls {
        sleep(MS(1)).await;
        if (&mut call).now_or_never().is_some() {
            return;
        }
    }
}
