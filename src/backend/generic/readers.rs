//! The readers of a lock, which share its entry.
//!
//! The entry's data has one line for each: `<TTL in ms> <stamp> <holder>`. That TTL counts from the
//! write, and the entry's own TTL is the longest, so any other client finds an ordinary held lock.
//!
//! The entry's holder is the reader that joined last. To a quarantine, a joining reader is therefore
//! a new holder, but one that renews or leaves is not.
//!
//! Each write subtracts the entry's age from the other readers' TTLs. That age is only a lower bound,
//! and can stay zero, so a client also measures how long a line has kept its stamp.

use std::{fmt::Write, time::Duration};

use foldhash::HashMap;

use super::holder;
use crate::{
    backend::store::{Entry, Stored},
    runtime::{Moment, Mutex},
    types::{Holder, OwnerId, millis},
};

/// Each renewal rewrites the entry, so more readers would keep each other from renewing.
const MAX_READERS: usize = 64;
const MAX_OBSERVED_LINES: usize = 4_096;

pub(super) struct Reader {
    pub(super) holder: String,
    /// Changes with each of this reader's writes.
    pub(super) stamp: u64,
    pub(super) remaining: Duration,
}

/// The unexpired readers of a lock.
#[derive(Default)]
pub(super) struct Readers(Vec<Reader>);

impl Reader {
    fn parse(line: &str, age: Duration) -> Option<Self> {
        let (ttl_ms, rest) = line.split_once(' ')?;
        let (stamp, holder) = rest.split_once(' ')?;
        let remaining = Duration::from_millis(ttl_ms.parse().ok()?).saturating_sub(age);
        Some(Self { holder: holder.to_owned(), stamp: stamp.parse().ok()?, remaining })
    }
}

impl Readers {
    /// Returns `None` unless the entry was written for readers.
    pub(super) fn of(lock: &Stored) -> Option<Self> {
        if lock.entry.holder.is_none() || lock.entry.data.is_empty() {
            return None;
        }
        let lines = lock.entry.data.lines().map(|line| Reader::parse(line, lock.age));
        let mut readers: Vec<_> = lines.collect::<Option<_>>()?;
        readers.retain(|reader| !reader.remaining.is_zero());
        Some(Self(readers))
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= MAX_READERS
    }

    pub(super) fn add(&mut self, reader: Reader) {
        self.0.push(reader);
    }

    pub(super) fn remove(&mut self, owner: OwnerId) -> Option<Reader> {
        let is_own =
            |reader: &Reader| holder::parse(&reader.holder).is_some_and(|(_, id)| id == owner);
        let index = self.0.iter().position(is_own)?;
        Some(self.0.remove(index))
    }

    /// Returns the entry that keeps these readers, or `None` if there are none.
    pub(super) fn entry(&self, holder: Option<String>) -> Option<Entry> {
        let longest = self.0.iter().map(|reader| reader.remaining).max()?;
        let mut data = String::new();
        for Reader { holder, stamp, remaining } in &self.0 {
            writeln!(data, "{} {stamp} {holder}", millis(round_up(*remaining))).ok();
        }
        Some(Entry::new(holder, round_up(longest), data))
    }
}

/// Returns the unexpired writer or readers of a lock.
pub(super) fn holders_of(lock: &Stored) -> Vec<Holder> {
    if let Some(readers) = Readers::of(lock) {
        let describe = |reader: &Reader| holder::describe(&reader.holder, reader.remaining, true);
        return readers.0.iter().map(describe).collect();
    }
    let writer = lock.entry.holder.iter().filter(|_| !lock.remaining().is_zero());
    writer.map(|text| holder::describe(text, lock.remaining(), false)).collect()
}

/// Rounding down would shorten a reader's TTL with each write of another reader.
fn round_up(duration: Duration) -> Duration {
    Duration::from_millis(millis(duration.saturating_add(Duration::from_nanos(999_999))))
}

/// The stamp with which a client has last seen each reader, and when that line expires.
#[derive(Default)]
pub(super) struct ObservedLines(Mutex<HashMap<String, (u64, Moment)>>);

impl ObservedLines {
    /// Like [`Readers::of`], but also subtracts the time since each line was first seen. `now` must follow the read.
    pub(super) fn readers_of(&self, lock: &Stored, now: Moment) -> Option<Readers> {
        let mut readers = Readers::of(lock)?;
        let mut lines = self.0.lock();
        // Each write stores the time that has passed, so a new measurement loses little.
        if lines.len() >= MAX_OBSERVED_LINES {
            lines.clear();
        }

        for reader in &mut readers.0 {
            match lines.get(&reader.holder) {
                Some((stamp, expiry)) if *stamp == reader.stamp => {
                    reader.remaining = reader.remaining.min(expiry.since(now));
                }
                Some(_) | None => {
                    lines.insert(reader.holder.clone(), (reader.stamp, now.plus(reader.remaining)));
                }
            }
        }
        readers.0.retain(|reader| !reader.remaining.is_zero());
        Some(readers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn lock(data: &str, age: Duration) -> Stored {
        Stored::new(Entry::new(Some("a".to_owned()), MS(9_000), data), 1, age)
    }

    fn rewritten(readers: Option<Readers>) -> Option<(Duration, String)> {
        readers?.entry(None).map(|entry| (entry.ttl, entry.data))
    }

    #[test]
    fn write_subtracts_the_age_and_rounds_up() {
        let lock = lock("1000 1 a\n9000 7 b\n", Duration::from_micros(1_000_999));
        assert_eq!(rewritten(Readers::of(&lock)), Some((MS(8_000), "8000 7 b\n".to_owned())));
    }

    #[test]
    fn other_data_is_no_list_of_readers() {
        for data in ["", "text", "1000 1 a\ntext\n"] {
            assert!(Readers::of(&lock(data, MS(0))).is_none(), "{data}");
        }
    }

    #[test]
    fn unchanged_line_expires_by_the_clock_of_the_client() {
        let observed = ObservedLines::default();
        observed.readers_of(&lock("5000 1 a\n5000 1 b\n", MS(0)), Moment::ORIGIN);

        let renewed_b = lock("5000 1 a\n5000 2 b\n", MS(0));
        let readers = observed.readers_of(&renewed_b, Moment::ORIGIN.plus(MS(5_000)));
        assert_eq!(rewritten(readers), Some((MS(5_000), "5000 2 b\n".to_owned())));
    }

    #[test]
    fn observations_are_bounded() {
        let observed = ObservedLines::default();
        for reader in 0..3 * MAX_OBSERVED_LINES {
            observed.readers_of(&lock(&format!("5000 1 {reader}\n"), MS(0)), Moment::ORIGIN);
        }
        assert!(observed.0.lock().len() <= MAX_OBSERVED_LINES);
    }
}
