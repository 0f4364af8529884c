//! A store of one file per key. Its methods never await, so only threads can reveal its races.

use std::{
    fs,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io::Write,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::{self, Duration},
};

use quorumlock::store::{Entry, Result, Store, Stored};
use tempfile::{NamedTempFile, TempDir};
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Race {
    NoLock,
    RewritesInPlace,
    VersionBeforeLock,
}

/// The key, holder, TTL, data, version and time of the write.
type Row = (String, Option<String>, Duration, String, u64, Duration);

#[derive(Clone)]
pub(crate) struct Directory {
    root: Arc<TempDir>,
    /// Stands for a file lock.
    lock: Arc<Mutex<()>>,
    race: Option<Race>,
    created: Instant,
    /// The origin of versions, which must increase in paused time too.
    really_created: time::Instant,
}

impl Directory {
    pub(crate) fn new(race: Option<Race>) -> Self {
        let (root, lock) = (Arc::new(TempDir::new().unwrap()), Arc::default());
        Self { root, lock, race, created: Instant::now(), really_created: time::Instant::now() }
    }

    fn path(&self, key: &str) -> PathBuf {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(key);
        self.root.path().join(format!("{hash:x}.json"))
    }

    fn lock(&self) -> Option<MutexGuard<'_, ()>> {
        (self.race != Some(Race::NoLock)).then(|| self.lock.lock().unwrap())
    }

    fn load(&self, path: &Path) -> Option<(String, Stored)> {
        let (key, holder, ttl, data, version, written): Row =
            serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        let age = self.created.elapsed() - written;
        Some((key, Stored::new(Entry::new(holder, ttl, data), version, age)))
    }

    fn version(&self, key: &str) -> Option<u64> {
        self.load(&self.path(key)).map(|(_, stored)| stored.version)
    }

    fn clock(&self) -> u64 {
        u64::try_from(self.really_created.elapsed().as_nanos()).unwrap()
    }

    /// Lets other threads run at the critical point of `race`, however loaded the machine is.
    fn stall(&self, race: Race) {
        if self.race == Some(race) {
            thread::sleep(Duration::from_micros(100));
        }
    }
}

impl Store for Directory {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        Ok(self.load(&self.path(key)).map(|(_, stored)| stored))
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        let early = self.clock();
        self.stall(Race::VersionBeforeLock);
        let _lock = self.lock();
        if self.version(key) != expected {
            return Ok(None);
        }
        self.stall(Race::NoLock);
        let version = if self.race == Some(Race::VersionBeforeLock) { early } else { self.clock() };
        let row = (key, &entry.holder, entry.ttl, &entry.data, version, self.created.elapsed());
        let bytes = serde_json::to_vec(&row).unwrap();
        if self.race == Some(Race::RewritesInPlace) {
            let mut file = fs::File::create(self.path(key)).unwrap();
            self.stall(Race::RewritesInPlace);
            file.write_all(&bytes).unwrap();
        } else {
            let mut file = NamedTempFile::new_in(self.root.path()).unwrap();
            file.write_all(&bytes).unwrap();
            file.persist(self.path(key)).unwrap();
        }
        Ok(Some(version))
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        let _lock = self.lock();
        Ok(self.version(key) == Some(expected) && fs::remove_file(self.path(key)).is_ok())
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        let _lock = self.lock();
        let files = fs::read_dir(self.root.path()).unwrap();
        let entries = files.filter_map(|file| self.load(&file.unwrap().path()));
        Ok(entries.filter(|(key, _)| key.starts_with(prefix)).collect())
    }
}
