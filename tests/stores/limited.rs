//! A store of limited capacity, in virtual time.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use quorumlock::{
    Locker,
    store::{Entry, Profile, Result, Store, Stored},
};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{model::Model, support::timing::HOUR};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    /// The number of commits that can run at once.
    pub(crate) writers: usize,
    /// The number of writes that can share a commit.
    pub(crate) batch: usize,
    pub(crate) commit: Duration,
    /// The concurrency in the store's profile.
    pub(crate) declared: usize,
}

impl Shape {
    pub(crate) fn writes_per_second(self) -> usize {
        (self.writers * self.batch).min(self.declared) * 1_000
            / usize::try_from(self.commit.as_millis()).unwrap()
    }
}

#[derive(Clone, Copy)]
struct Commit {
    start: Instant,
    end: Instant,
    writes: usize,
}

pub(crate) struct Disk {
    pub(crate) shape: Shape,
    pub(crate) stalled_until: Instant,
    /// The most writes that have been in flight at once.
    pub(crate) peak_writes: usize,
    /// When each write in flight ends.
    writes: Vec<Instant>,
    /// The last commit that each writer has planned.
    commits: Vec<Commit>,
}

impl Disk {
    /// Returns when a new write will have been committed.
    fn enqueue(&mut self) -> Instant {
        let end = self.plan_commit();
        let now = Instant::now();
        self.writes.retain(|end| *end > now);
        self.writes.push(end);
        self.peak_writes = self.peak_writes.max(self.writes.len());
        end
    }

    fn plan_commit(&mut self) -> Instant {
        let now = Instant::now();
        let is_open = |commit: &&mut Commit| commit.start > now && commit.writes < self.shape.batch;
        if let Some(commit) = self.commits.iter_mut().find(is_open) {
            commit.writes += 1;
            return commit.end;
        }

        let commit = self.commits.iter_mut().min_by_key(|commit| commit.end).unwrap();
        let start = commit.end.max(now).max(self.stalled_until);
        *commit = Commit { start, end: start + self.shape.commit, writes: 1 };
        commit.end
    }
}

#[derive(Clone)]
pub(crate) struct Limited {
    pub(crate) model: Model,
    disk: Arc<Mutex<Disk>>,
}

impl Limited {
    pub(crate) async fn connect(shape: Shape) -> (Self, Locker) {
        // A simulated process is too slow for this many tasks. Without one, the client follows
        // virtual time while that is ahead of real time.
        sleep(HOUR).await;

        let now = Instant::now();
        let commits = vec![Commit { start: now, end: now, writes: 0 }; shape.writers];
        let disk = Disk { shape, stalled_until: now, peak_writes: 0, writes: Vec::new(), commits };
        let store = Self { model: Model::default(), disk: Arc::new(Mutex::new(disk)) };

        let locker = store.client().await;
        (store, locker)
    }

    pub(crate) async fn client(&self) -> Locker {
        Locker::builder().store(self.clone()).connect().await.unwrap()
    }

    pub(crate) fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap()
    }
}

impl Store for Limited {
    fn profile(&self) -> Profile {
        let mut profile = Profile::new("limited");
        profile.concurrency = self.disk().shape.declared;
        profile
    }

    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        self.model.get(key).await
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        let committed = self.disk().enqueue();
        sleep_until(committed).await;
        self.model.put(key, expected, entry).await
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        self.model.delete(key, expected).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        self.model.list(prefix).await
    }
}
