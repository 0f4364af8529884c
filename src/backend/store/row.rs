//! Converts between entries and the rows of an SQL store.

use std::time::Duration;

use super::entry::{Entry, Kind, Stored};
use crate::types::options::millis;

/// The columns `name`, `holder`, `data`, `ttl_ms` and `version`, and the age in milliseconds.
pub(super) type Row = (Vec<u8>, Option<Vec<u8>>, Vec<u8>, i64, i64, i64);

/// How many expired rows one statement deletes.
pub(super) const SWEEP_BATCH: u32 = 500;
/// The pause between those statements, in which other writers get their turn.
pub(super) const SWEEP_PAUSE: Duration = Duration::from_millis(5);
/// An entry that is dated further ahead shows that the clock was set back.
const MAX_LEAD_MS: i64 = 5_000;

/// Whether an entry's TTL should count from now, because the clock was set back since its write.
///
/// Job records and tickets keep their dates, in case the clock is corrected again.
pub(super) fn needs_new_date(entry: &Entry, age_ms: i64) -> bool {
    age_ms < -MAX_LEAD_MS && entry.kind() != Kind::Detached && entry.data.is_empty()
}

pub(super) fn parse((name, holder, data, ttl_ms, version, age_ms): Row) -> (String, Stored) {
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    let entry = Entry::new(holder.map(text), Duration::from_millis(unsigned(ttl_ms)), text(data));
    (text(name), Stored::new(entry, unsigned(version), Duration::from_millis(unsigned(age_ms))))
}

/// Returns a name that sorts after all names with this prefix. UTF-8 never contains `0xff`.
pub(super) fn end_of(prefix: &str) -> Vec<u8> {
    [prefix.as_bytes(), &[0xff]].concat()
}

pub(super) fn ttl_ms(ttl: Duration) -> i64 {
    signed(millis(ttl))
}

pub(super) fn signed(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

pub(super) fn unsigned(number: i64) -> u64 {
    number.try_into().unwrap_or(0)
}
