//! Implements [`Store`] with Consul's transactions and sessions.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use futures_util::future::try_join;
use quorumlock::store::{
    Entry, Health, Kind, Locality, Probe, Profile, Result, Store, StoreError, Stored,
};
use serde_json::{Value, json};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

use crate::{
    api::{Api, MAX_OPERATIONS, Pair, min_session_ttl},
    layout::Layout,
    locks::{Lock, Locks},
    value::{self, LOCK_FLAGS, MAX_LOCK_DELAY, MAX_SESSION_TTL},
};

/// Each blocking query occupies one of the 200 connections that an agent accepts from an address.
const MAX_WATCHES: usize = 32;
/// How often further waiters poll instead.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a probe checks the write permissions, which takes three Raft commits.
const WRITE_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// The shortest TTL that reliably outlasts a leader election with Consul's default settings.
const RECOMMENDED_TTL: Duration = Duration::from_secs(45);

/// A [`Store`] in Consul's key-value store.
///
/// Create one for each [`Locker`](quorumlock::Locker) with [`ConsulStore::builder`]. The
/// [crate documentation](crate) has an example and lists the limits.
pub struct ConsulStore {
    api: Api,
    watches: Arc<Semaphore>,
    layout: Layout,
    locks: Locks,
    clock_skew: Duration,
    locality: Locality,
    /// When the write permissions were confirmed, unless a write has been refused since.
    writable_at: Mutex<Option<Instant>>,
    /// The server's `session_ttl_min`, once the server has rejected a shorter TTL.
    min_session_ttl: Mutex<Duration>,
}

impl ConsulStore {
    pub(crate) fn new(api: Api, layout: Layout, clock_skew: Duration, locality: Locality) -> Self {
        Self {
            api,
            watches: Arc::new(Semaphore::new(MAX_WATCHES)),
            layout,
            locks: Locks::default(),
            clock_skew,
            locality,
            writable_at: Mutex::default(),
            min_session_ttl: Mutex::default(),
        }
    }

    fn decode(&self, pair: &Pair) -> Option<(String, Stored)> {
        value::decode(pair, SystemTime::now(), self.clock_skew)
    }

    fn lock_in(&self, pair: &Pair) -> Lock {
        let entry = self.decode(pair).map(|(_, stored)| stored.entry);
        Lock { version: pair.modify_index, entry, session: pair.session.clone() }
    }

    /// Returns `None` if the lock no longer has this version.
    async fn lock_at(&self, key: &str, version: u64) -> Result<Option<Lock>> {
        if let Some(lock) = self.locks.take(key, version) {
            return Ok(Some(lock));
        }
        let pair = self.api.read(&self.layout.path(key)).await?;
        Ok(pair.filter(|pair| pair.modify_index == version).map(|pair| self.lock_in(&pair)))
    }

    fn writable_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.writable_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn min_session_ttl(&self) -> MutexGuard<'_, Duration> {
        self.min_session_ttl.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a session that lasts for at least `ttl`, up to Consul's maximum.
    async fn create_session(&self, ttl: Duration, delay: Duration) -> Result<String> {
        let ttl = value::session_ttl(ttl).max(*self.min_session_ttl());
        let mut created = self.api.create_session(ttl, delay).await;
        if let Some(min) = created.as_ref().err().and_then(min_session_ttl) {
            *self.min_session_ttl() = min;
            created = self.api.create_session(ttl.max(min), delay).await;
        }
        if !matches!(created, Ok(_) | Err(StoreError::Throttled(..))) {
            *self.writable_at() = None;
        }
        created
    }

    async fn write(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        let (path, is_shared) = (self.layout.path(key), self.layout.shared_path(key).is_some());
        let operation = |verb: &str, session: Option<&str>| {
            json!({
                "Verb": verb,
                "Key": path,
                "Index": expected,
                "Value": value::encode(key, expected, entry, session, SystemTime::now()),
                "Flags": LOCK_FLAGS,
                "Session": session,
            })
        };
        let cache = |version: u64, session: Option<&str>| {
            let (entry, session) = (Some(entry.clone()), session.map(str::to_owned));
            self.locks.insert(key, Lock { version, entry, session });
        };
        match entry.kind() {
            Kind::Record => {
                return self.replace(&path, expected, Some(operation("set", None))).await;
            }
            Kind::Detached if is_shared => {
                return Err(StoreError::rejected(format!(
                    "cannot detach the shared lock at {path:?}, because `consul lock` could take \
                     it after a restart of the agent; keep the guard instead"
                )));
            }
            Kind::Detached => {}
            _ => check_ttl(entry.ttl)?,
        }

        let mut is_renewal = false;
        if let Some(version) = expected.filter(|_| entry.kind() == Kind::Lock) {
            let Some(lock) = self.lock_at(key, version).await? else { return Ok(None) };
            let previous = lock.entry.filter(|previous| previous.holder == entry.holder);
            is_renewal = previous.is_some();
            // The session's TTL and lock-delay fit only the TTL that it was created for.
            let fits = previous.is_some_and(|previous| previous.ttl == entry.ttl);
            if let Some(session) = lock.session.filter(|_| fits)
                && self.api.renew_session(&session).await?
            {
                // Unlike `lock`, `cas` ignores the lock-delay that Raft replay starts for an old
                // session. It conflicts if this session has ended, because that changes the index.
                let results = self.api.transact(&[operation("cas", Some(&session))]).await?;
                let written = results.as_deref().map(last_index).transpose()?;
                return Ok(written.inspect(|version| cache(*version, Some(&session))));
            }
        }

        let session = self.create_session(entry.ttl, value::lock_delay(entry)).await?;
        let written = self.replace(&path, expected, Some(operation("lock", Some(&session)))).await;
        // After an unknown outcome, the session may hold the key.
        if !matches!(written, Ok(Some(_)) | Err(StoreError::Unavailable(_))) {
            self.api.destroy_session(&session).await;
        }
        match written {
            // During a lock-delay, the value alone excludes quorumlock, but not `consul lock`.
            Err(StoreError::Unwritable(_)) if is_renewal && !is_shared => {
                self.replace(&path, expected, Some(operation("set", None))).await
            }
            written => Ok(written?.inspect(|version| cache(*version, Some(&session)))),
        }
    }

    /// Deletes a key at the `expected` version, and applies `write` in the same transaction.
    ///
    /// The deletion detaches the previous session without starting its lock-delay, and gives an
    /// identical value a new index. Returns the index in the last result, or `None` on a conflict.
    async fn replace(
        &self,
        path: &str,
        expected: Option<u64>,
        write: Option<Value>,
    ) -> Result<Option<u64>> {
        let mut operations = match expected {
            Some(index) => vec![at("check-index", path, index), at("delete", path, index)],
            None => vec![at("check-not-exists", path, 0)],
        };
        operations.extend(write);
        let Some(results) = self.api.transact(&operations).await? else { return Ok(None) };
        let previous = results.first().and_then(|first| first.session.as_ref());
        if let Some(previous) = previous.filter(|_| expected.is_some()) {
            self.api.destroy_session(previous).await;
        }
        last_index(&results).map(Some)
    }

    async fn check_access(&self, probe: &Probe) -> Result<()> {
        let path = self.layout.path(&format!("{}probe", probe.prefix));
        let paths: Vec<_> = self.layout.shared.values().cloned().chain([path.clone()]).collect();
        if probe.is_read_only {
            for path in &paths {
                self.api.read(path).await?;
            }
        } else if self.writable_at().is_none_or(|at| at.elapsed() >= WRITE_CHECK_INTERVAL) {
            check_ttl(probe.longest_ttl)?;
            self.check_writable(&paths, probe.longest_ttl).await?;
            *self.writable_at() = Some(Instant::now());
        } else {
            self.api.read(&path).await?;
        }
        Ok(())
    }

    /// Checks the permissions that an acquisition needs, and changes no key.
    async fn check_writable(&self, paths: &[String], ttl: Duration) -> Result<()> {
        for paths in paths.chunks(MAX_OPERATIONS) {
            let conflicts: Vec<_> = paths.iter().map(|path| at("cas", path, u64::MAX)).collect();
            self.api.transact(&conflicts).await?;
        }
        let session = self.create_session(ttl, Duration::ZERO).await?;
        self.api.destroy_session(&session).await;
        Ok(())
    }
}

impl Store for ConsulStore {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        let Some(pair) = self.api.read(&self.layout.path(key)).await? else { return Ok(None) };
        self.locks.insert(key, self.lock_in(&pair));
        Ok(Some(self.decode(&pair).map_or_else(|| value::foreign(&pair), |(_, stored)| stored)))
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        let written = self.write(key, expected, entry).await;
        if let Err(StoreError::Rejected(_)) = written {
            *self.writable_at() = None;
        }
        written
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        Ok(self.replace(&self.layout.path(key), Some(expected), None).await?.is_some())
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        let pairs = self.api.read_tree(&self.layout.tree(prefix)).await?;
        let mut entries: Vec<_> = pairs.iter().filter_map(|pair| self.decode(pair)).collect();
        entries.retain(|(key, _)| self.layout.shared_path(key).is_none());
        for key in self.layout.shared_keys(prefix) {
            entries.extend(self.get(&key).await?.map(|stored| (key, stored)));
        }
        Ok(entries)
    }

    async fn changed(&self, key: &str, seen: Option<u64>) {
        let mut index = seen.unwrap_or(0);
        while let Ok(permit) = Arc::clone(&self.watches).try_acquire_owned() {
            let (api, path) = (self.api.clone(), self.layout.path(key));
            // Consul counts a closed connection until its query ends, so the query and its permit
            // outlive a dropped future.
            let query = tokio::spawn(async move {
                let _permit = permit;
                api.watch(&path, index).await
            });
            match query.await {
                Ok(Ok((version, next))) if version == seen => index = next.max(1),
                Ok(Ok(_)) => return,
                Ok(Err(_)) | Err(_) => break,
            }
        }
        sleep(POLL_INTERVAL).await;
    }

    async fn sweep(&self, prefix: &str) -> Result<()> {
        let pairs = self.api.read_tree(&self.layout.tree(prefix)).await?;
        let is_expired = |pair: &&Pair| {
            self.decode(pair).is_some_and(|(_, stored)| stored.remaining().is_zero())
        };
        let delete = |pair: &Pair| at("delete-cas", &pair.key, pair.modify_index);
        let deletions: Vec<_> = pairs.iter().filter(is_expired).map(delete).collect();
        for batch in deletions.chunks(MAX_OPERATIONS) {
            // One rewritten key fails its whole batch.
            if self.api.transact(batch).await?.is_none() {
                for deletion in batch.chunks(1) {
                    self.api.transact(deletion).await?;
                }
            }
        }
        // The holder may have crashed, so a rewrite attaches the session that lets the lock expire.
        for pair in pairs.iter().filter(|pair| value::is_sessionless(pair)) {
            if let Some((key, stored)) = self.decode(pair) {
                self.put(&key, Some(stored.version), &stored.entry).await?;
            }
        }
        Ok(())
    }

    async fn probe(&self, probe: &Probe) -> Result<Health> {
        // Both share the time limit of one call. Only a missing leader cancels the other request.
        let access = async { Ok(self.check_access(probe).await) };
        try_join(self.api.check_leader(), access).await?.1?;
        let mut health = Health::default();
        if probe.longest_ttl < RECOMMENDED_TTL && !probe.is_read_only {
            health.warnings.push(format!(
                "locks with a TTL of {:?} can be lost in a Consul leader election, which takes up \
                 to 18 s by default; use a TTL of {RECOMMENDED_TTL:?}, or set `raft_multiplier = 1` \
                 on the servers",
                probe.longest_ttl
            ));
        }
        if probe.longest_ttl > MAX_LOCK_DELAY && !self.layout.shared.is_empty() {
            health.warnings.push(
                "the TTL exceeds Consul's maximum lock-delay of 60 s, so `consul lock` can take a \
                 shared lock early if the holder's node is deregistered"
                    .to_owned(),
            );
        }
        Ok(health)
    }

    fn profile(&self) -> Profile {
        let mut profile = Profile::new(self.api.address.authority());
        // The allowance is subtracted even if the reader's clock is already behind by that much.
        profile.age_error = self.clock_skew.saturating_mul(2);
        profile.has_notifications = true;
        profile.locality = self.locality;
        profile.default_ttl = RECOMMENDED_TTL;
        profile
    }
}

impl fmt::Debug for ConsulStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsulStore")
            .field("address", &self.api.address.as_str())
            .field("layout", &self.layout)
            .finish_non_exhaustive()
    }
}

/// Returns an operation on one version of a key.
fn at(verb: &str, path: &str, index: u64) -> Value {
    json!({ "Verb": verb, "Key": path, "Index": index })
}

fn last_index(results: &[Pair]) -> Result<u64> {
    let index = results.last().map(|pair| pair.modify_index);
    index.ok_or_else(|| StoreError::unavailable("Consul returned no result for a transaction"))
}

fn check_ttl(ttl: Duration) -> Result<()> {
    if ttl <= MAX_SESSION_TTL {
        return Ok(());
    }
    Err(StoreError::rejected(format!(
        "cannot keep a lock for {ttl:?}, because a Consul session lasts at most 24 h"
    )))
}
