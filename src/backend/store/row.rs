//! Converts between entries and the rows of an SQL store.

use std::time::Duration;

use sha1_smol::Sha1;

use super::entry::{Entry, Kind, Stored};
use crate::types::millis;

/// The columns `name`, `holder`, `data`, `ttl_ms` and `version`, and the age in milliseconds.
pub(super) type Row = (Vec<u8>, Option<Vec<u8>>, Vec<u8>, i64, i64, i64);

/// How many expired rows one statement deletes.
pub(super) const SWEEP_BATCH: u32 = 500;
/// The pause between those statements, in which other writers get their turn.
pub(super) const SWEEP_PAUSE: Duration = Duration::from_millis(5);
/// A date that is further ahead shows that the clock was set back.
const MAX_LEAD_MS: i64 = 5_000;

/// A lease or a quarantine whose start is dated ahead of the clock.
///
/// Its date never changes, because the clock may be corrected again. Instead, a separate row notes in
/// `ttl_ms` the greatest lead that a client has seen. While the start is still ahead, its age is the
/// amount by which that lead has shrunk.
pub(super) struct Lead {
    /// The name of the note. It starts with `0xff`, so no key or prefix matches it.
    pub(super) name: Vec<u8>,
    pub(super) ms: i64,
}

impl Lead {
    /// `id` must differ for each start.
    pub(super) fn new(id: &str, age_ms: i64) -> Option<Self> {
        if age_ms >= -MAX_LEAD_MS {
            return None;
        }

        // Hashed, because a key can already fill the column.
        let name = [&[0xff], Sha1::from(id).digest().to_string().as_bytes()].concat();
        Some(Self { name, ms: age_ms.saturating_neg() })
    }

    /// Job records and tickets have none, so they always last until their dates.
    pub(super) fn of_entry(key: &str, stored: &Stored, age_ms: i64) -> Option<Self> {
        let entry = &stored.entry;
        if age_ms >= 0 || entry.kind() == Kind::Detached || !entry.data.is_empty() {
            return None;
        }
        Self::new(&format!("{} {} {key}", stored.epoch, stored.version), age_ms)
    }

    /// Returns `None` if this lead must be noted first.
    pub(super) fn age(&self, noted_ms: Option<i64>) -> Option<Duration> {
        let shrunk_ms = noted_ms?.saturating_sub(self.ms);
        u64::try_from(shrunk_ms).ok().map(Duration::from_millis)
    }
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
