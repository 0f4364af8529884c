//! Checks the rules of [`Store`] by calling a store directly.

use std::{cell::Cell, collections::BTreeSet, rc::Rc, time::Duration};

use futures::future::{LocalBoxFuture, join};
use tokio::time::{Instant, sleep, timeout};

use super::{
    context::{HOUR, LIMIT, POLL, SECOND, TTL, give_up_after},
    runner::{Case, cases},
    stopwatch::Stopwatch,
};
use crate::{
    FencingToken,
    store::{Entry, Probe, Store, StoreError, Stored},
};

pub(super) type Disruption = Rc<dyn Fn() -> LocalBoxFuture<'static, ()>>;

pub(super) struct Subject<S> {
    pub(super) connect: Rc<dyn Fn() -> S>,
    pub(super) prefix: String,
    pub(super) disruption: Option<Disruption>,
}

impl<S: Store> Subject<S> {
    pub(super) const CASES: &[Case<Self>] = cases![
        rule_1_listing_is_complete,
        rule_2_writes_need_the_expected_version,
        rule_2_deletion_is_atomic,
        rule_2_sweep_spares_rewritten_entries,
        rule_3_versions_increase,
        rule_3_versions_increase_after_a_sweep,
        rule_4_age_is_a_lower_bound,
        rule_5_abandoned_lock_expires,
        rule_6_entries_survive_for_their_ttl,
        rule_7_keys_and_values_are_preserved,
        rule_9_dropped_calls_block_nothing,
    ];
    pub(super) const DISRUPTIVE_CASES: &[Case<Self>] =
        cases![rule_6_lost_locks_stay_blocked, rule_8_unknown_outcome_is_no_conflict];

    /// Returns a new connection, once the store would grant a lock.
    pub(super) async fn store(&self) -> S {
        let store = (self.connect)();
        let started = Instant::now();
        let probe = Probe { prefix: self.prefix.clone(), is_new: true, ..Probe::default() };
        while let Err(error) = store.probe(&probe).await {
            let is_final = matches!(error, StoreError::Rejected(_));
            assert!(!is_final && started.elapsed() < 2 * LIMIT, "the probe failed: {error}");
            sleep(10 * POLL).await;
        }
        store
    }

    pub(super) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    async fn disrupt(&self) {
        if let Some(disruption) = &self.disruption {
            disruption().await;
        }
    }
}

fn lock(holder: &str, ttl: Duration) -> Entry {
    Entry::new(Some(holder.to_owned()), ttl, "")
}

pub(super) fn record(data: impl Into<String>) -> Entry {
    Entry::new(None, HOUR, data)
}

async fn write(store: &impl Store, key: &str, expected: Option<u64>, entry: &Entry) -> u64 {
    let written = store.put(key, expected, entry).await.unwrap();
    written.unwrap_or_else(|| panic!("the write of {key:?} conflicted at version {expected:?}"))
}

pub(super) async fn read(store: &impl Store, key: &str) -> Stored {
    store.get(key).await.unwrap().unwrap_or_else(|| panic!("{key:?} is missing"))
}

fn is_held(stored: &Stored) -> bool {
    stored.entry.holder.is_some() && !stored.remaining().is_zero()
}

async fn rule_1_listing_is_complete<S: Store>(cx: &Subject<S>) {
    let writer = cx.store().await;
    let reader = cx.store().await;
    let keys: BTreeSet<String> = (0..150).map(|index| cx.key(&format!("list/{index}"))).collect();
    for key in keys.iter().chain([&cx.key("list"), &cx.key("list0")]) {
        write(&writer, key, None, &record(key)).await;
    }
    let listed = reader.list(&cx.key("list/")).await.unwrap();
    assert!(listed.iter().all(|(key, stored)| stored.entry == record(key)), "an entry differs");
    assert_eq!(listed.len(), keys.len(), "the number of listed keys");
    assert_eq!(listed.into_iter().map(|(key, _)| key).collect::<BTreeSet<_>>(), keys);
}

/// A write or deletion applies only at the key's current version, even if the key was deleted and
/// recreated. `put` takes the expected version, or `None` to create the key. It returns the new
/// version, or `None` on a conflict.
async fn rule_2_writes_need_the_expected_version<S: Store>(cx: &Subject<S>) {
    let store = cx.store().await;
    let key = cx.key("conditional");
    let held = lock("a", LIMIT);
    let other = lock("b", LIMIT);
    let assert_conflicts = async |version: u64, why: &str| {
        assert_eq!(store.put(&key, Some(version), &other).await.unwrap(), None, "an update {why}");
        assert_eq!(
            store.put_renewal(&key, version, &other).await.unwrap(),
            None,
            "a renewal {why}"
        );
        assert!(!store.delete(&key, version).await.unwrap(), "a deletion {why}");
    };

    let first = write(&store, &key, None, &held).await;
    assert_eq!(store.put(&key, None, &other).await.unwrap(), None, "a key was created twice");

    let second = write(&store, &key, Some(first), &record("")).await;
    assert_conflicts(first, "applied at an old version").await;

    assert!(store.delete(&key, second).await.unwrap(), "a deletion conflicted");
    assert_conflicts(second, "applied to a deleted key").await;
    assert_eq!(store.get(&key).await.unwrap(), None, "a deleted key exists");

    let third = write(&store, &key, None, &held).await;
    for old in [first, second] {
        assert_conflicts(old, "applied at a version from before a deletion").await;
    }
    let stored = read(&store, &key).await;
    assert_eq!((stored.version, stored.entry), (third, held));
}

async fn rule_2_deletion_is_atomic<S: Store>(cx: &Subject<S>) {
    let deleter = cx.store().await;
    let writer = cx.store().await;
    let entry = record("");
    for round in 0..24 {
        let key = cx.key(&format!("atomic/{round}"));
        let version = write(&writer, &key, None, &entry).await;
        let rewrite = async {
            if round % 4 > 0 {
                sleep(Duration::from_millis(round / 4)).await;
            }
            writer.put(&key, Some(version), &entry).await.unwrap()
        };
        let (was_deleted, written) = join(deleter.delete(&key, version), rewrite).await;
        assert_ne!(was_deleted.unwrap(), written.is_some(), "one of two writes must apply");
        assert_eq!(writer.get(&key).await.unwrap().map(|stored| stored.version), written);
    }
}

/// Writes each key twice, and returns the keys and versions once the entries have expired.
async fn expired_entries(store: &impl Store, prefix: &str) -> Vec<(String, u64)> {
    let mut entries = Vec::new();
    let brief = Entry::new(None, Duration::from_millis(1), "");
    for key in (0..24).map(|index| format!("{prefix}{index}")) {
        let first = write(store, &key, None, &record("")).await;
        let second = write(store, &key, Some(first), &brief).await;
        entries.push((key, second));
    }
    let is_live = |(_, stored): &(String, Stored)| !stored.remaining().is_zero();
    while store.list(prefix).await.unwrap().iter().any(is_live) {
        sleep(10 * POLL).await;
    }
    entries
}

async fn rule_2_sweep_spares_rewritten_entries<S: Store>(cx: &Subject<S>) {
    let sweeper = cx.store().await;
    let writer = cx.store().await;
    let prefix = cx.key("race/");
    let entries = expired_entries(&writer, &prefix).await;
    let rewrite = async {
        let mut rewritten = Vec::new();
        for (key, version) in entries.iter().rev() {
            let written = writer.put(key, Some(*version), &record("")).await.unwrap();
            rewritten.extend(written.map(|_| key));
        }
        rewritten
    };

    let (swept, rewritten) = join(sweeper.sweep(&prefix), rewrite).await;
    swept.unwrap();
    for key in rewritten {
        assert!(writer.get(key).await.unwrap().is_some(), "the sweep deleted a rewritten entry");
    }
}

async fn rule_3_versions_increase_after_a_sweep<S: Store>(cx: &Subject<S>) {
    let store = cx.store().await;
    let prefix = cx.key("swept/");
    let entries = expired_entries(&store, &prefix).await;
    store.sweep(&prefix).await.unwrap();
    for (key, old) in entries {
        let version = write(&store, &key, None, &record("")).await;
        assert!(version > old, "version {version} followed {old}");
    }
}

async fn rule_3_versions_increase<S: Store>(cx: &Subject<S>) {
    let stores = [cx.store().await, cx.store().await];
    let key = cx.key("versions");
    let mut expected = None;
    let mut greatest = 0;
    for round in 0..12 {
        // Identical writes need a new version too.
        let entry = if round < 6 { lock("a", LIMIT) } else { record("") };
        let version = write(&stores[round % 2], &key, expected, &entry).await;
        assert!(version > greatest, "version {version} followed {greatest}");
        assert!(version <= FencingToken::MAX.get(), "version {version} is too large");
        assert_eq!(read(&stores[0], &key).await.version, version);
        expected = Some(version);
        greatest = version;

        if round % 3 == 2 {
            assert!(stores[0].delete(&key, version).await.unwrap());
            expected = None;
        }
    }
}

async fn rule_4_age_is_a_lower_bound<S: Store>(cx: &Subject<S>) {
    let writer = cx.store().await;
    let reader = cx.store().await;
    let key = cx.key("age");
    let mut version = None;
    // The pauses cover different phases of a clock with whole seconds.
    for entry in [lock("a", LIMIT), lock("a", LIMIT), lock("b", LIMIT), record(""), record("")] {
        let called = Stopwatch::start();
        version = Some(write(&writer, &key, version, &entry).await);
        for _ in 0..3 {
            let listed = reader.list(&key).await.unwrap().into_iter().map(|(_, stored)| stored);
            for Stored { age, .. } in listed.chain([read(&reader, &key).await]) {
                assert!(age <= called.elapsed(), "age {age:?} after {:?}", called.elapsed());
            }
            sleep(SECOND * 7 / 30).await;
        }
    }
}

async fn rule_5_abandoned_lock_expires<S: Store>(cx: &Subject<S>) {
    let key = cx.key("abandoned");
    let started = Instant::now();
    write(&cx.store().await, &key, None, &lock("a", SECOND)).await;
    while cx.store().await.get(&key).await.unwrap().as_ref().is_some_and(is_held) {
        assert!(started.elapsed() < 2 * LIMIT, "a lock with a TTL of 1 s did not expire");
        sleep(SECOND / 2).await;
    }
}

async fn rule_6_entries_survive_for_their_ttl<S: Store>(cx: &Subject<S>) {
    let store = cx.store().await;
    let prefix = cx.key("survive/");
    let ttl = TTL.saturating_sub(POLL);
    let detached = lock("detached lock a", 30 * 24 * HOUR);
    let entries = [lock("a", ttl), Entry::new(None, ttl, ""), detached, record("")];
    let called = Stopwatch::start();
    for (index, entry) in entries.iter().enumerate() {
        write(&store, &format!("{prefix}{index}"), None, entry).await;
    }

    while called.elapsed() < ttl {
        store.sweep(&prefix).await.unwrap();
        for (index, entry) in entries.iter().enumerate() {
            let stored = store.get(&format!("{prefix}{index}")).await.unwrap();
            let is_kept = stored.is_some_and(|stored| stored.entry == *entry);
            assert!(is_kept || called.elapsed() >= entry.ttl, "{entry:?} ended early or changed");
        }
        sleep(10 * POLL).await;
    }
}

/// Distinct keys stay distinct in reads and prefix listings, and entries are returned unchanged.
async fn rule_7_keys_and_values_are_preserved<S: Store>(cx: &Subject<S>) {
    let store = cx.store().await;
    let prefix = cx.key("keys/");

    // The two long keys have the maximum of 2,048 bytes, and differ only in the last one. A store
    // could confuse the short ones through collation, escaping, path handling or wildcards.
    let long = "x".repeat(2_047 - prefix.len());
    let short = "a|A|á|a |a/|a//|a/b|a%2Fb|a\\|a'|a\0|a\0b|a\r\n|.|..|%|_|*|😀|😁".split('|');
    let names: Vec<String> =
        short.map(str::to_owned).chain([format!("{long}1"), format!("{long}2")]).collect();
    for (index, name) in names.iter().enumerate() {
        write(&store, &format!("{prefix}{name}"), None, &record(index.to_string())).await;
    }

    for (index, name) in names.iter().enumerate() {
        let key = format!("{prefix}{name}");
        assert_eq!(read(&store, &key).await.entry, record(index.to_string()), "{name:?}");
        let listed = store.list(&key).await.unwrap();
        let listed: BTreeSet<&str> = listed.iter().map(|(key, _)| &key[prefix.len()..]).collect();
        let matches = names.iter().map(String::as_str).filter(|other| other.starts_with(name));
        assert_eq!(listed, matches.collect(), "the keys that start with {name:?}");
    }

    // These entries have large values, characters that need escaping, and TTLs that a store could
    // cap or round.
    let largest = Entry::new(None, 36_500 * 24 * HOUR, "'\"\\\n😀".repeat(4_096));
    let precise = Entry::new(None, TTL + Duration::from_millis(1), "");
    for (name, entry) in [("1", largest), ("2", precise), ("3", lock(&"é'\\".repeat(64), LIMIT))] {
        write(&store, &cx.key(name), None, &entry).await;
        assert!(read(&store, &cx.key(name)).await.entry == entry, "entry {name} has changed");
    }
}

async fn rule_9_dropped_calls_block_nothing<S: Store>(cx: &Subject<S>) {
    let store = cx.store().await;
    let other = cx.store().await;
    let key = cx.key("dropped");
    let mut version = write(&store, &key, None, &record("")).await;
    for polls in 1..=12 {
        give_up_after(polls, store.put(&key, Some(version), &record("dropped"))).await;
        for (writer, reader) in [(&other, &store), (&store, &other)] {
            // The dropped write may still apply.
            let rewrite = async {
                loop {
                    let expected = Some(read(writer, &key).await.version);
                    if let Some(version) = writer.put(&key, expected, &record("")).await.unwrap() {
                        return version;
                    }
                }
            };
            version = timeout(LIMIT, rewrite).await.expect("a dropped call blocks the key");
            assert_eq!(read(reader, &key).await.version, version, "a write was not committed");
        }
    }
}

/// Even if a disruption loses a held lock, the store accepts no new holder until that lock's TTL
/// has passed. A store that has lost data must also report a new generation.
async fn rule_6_lost_locks_stay_blocked<S: Store>(cx: &Subject<S>) {
    let store = cx.store().await;
    let key = cx.key("lost");

    // `probe` announces the longest TTL in use to the store. This TTL exceeds the default, which
    // exposes a store whose quarantine has a fixed length.
    let ttl = 14 * SECOND;
    let probe = Probe { prefix: cx.prefix.clone(), longest_ttl: ttl, ..Probe::default() };
    store.probe(&probe).await.unwrap();

    let requested_at = Stopwatch::start();
    let version = write(&store, &key, None, &lock("a", ttl)).await;

    // This record outlives the case, so its absence will show that the disruption lost data.
    let marker = cx.key("marker");
    write(&store, &marker, None, &record("")).await;
    let generation = read(&store, &key).await.epoch;
    cx.disrupt().await;

    let next_version = acquire_eventually(&store, &key, &lock("b", ttl), &probe).await;
    assert!(
        requested_at.elapsed() >= ttl,
        "a new holder was accepted after {:?}",
        requested_at.elapsed()
    );
    assert!(next_version > version, "version {next_version} followed {version}");

    let has_lost_data = store.get(&marker).await.unwrap().is_none();
    if has_lost_data {
        let has_new_generation = read(&store, &key).await.epoch != generation;
        assert!(has_new_generation, "the generation (`Stored::epoch`) has not changed");
    }
}

/// Acts as a waiting client: probes the store and retries, even after errors, until `key` is free
/// and the store accepts `entry`. Returns the new version.
async fn acquire_eventually(store: &impl Store, key: &str, entry: &Entry, probe: &Probe) -> u64 {
    // An attempt returns `None` if the lock is held or the write conflicts.
    let try_acquire = async || {
        let stored = store.get(key).await?;
        if stored.as_ref().is_some_and(is_held) {
            return Ok(None);
        }
        store.put(key, stored.map(|stored| stored.version), entry).await
    };

    loop {
        store.probe(probe).await.ok();
        if let Ok(Some(version)) = try_acquire().await {
            return version;
        }
        sleep(10 * POLL).await;
    }
}

/// A write that a disruption interrupts may fail or hang, but must not report a conflict
/// (`Ok(None)`), because it may have applied.
async fn rule_8_unknown_outcome_is_no_conflict<S: Store>(cx: &Subject<S>) {
    let store = cx.store().await;
    let is_over = Cell::new(false);

    // Every key is new and is written once, so no write can conflict.
    let writes = async {
        let mut index = 0_u32;
        while !is_over.get() {
            index += 1;
            let key = cx.key(&format!("unknown/{index}"));
            let entry = record("");
            let reply = timeout(TTL, store.put(&key, None, &entry)).await;
            assert!(!matches!(reply, Ok(Ok(None))), "a failure was reported as a conflict");
            sleep(POLL / 4).await;
        }
    };
    let disrupt = async {
        sleep(POLL).await;
        cx.disrupt().await;
        sleep(SECOND).await;
        is_over.set(true);
    };

    join(writes, disrupt).await;

    // Wait until the store grants locks again, so that later cases do not start in a quarantine.
    cx.store().await;
}
