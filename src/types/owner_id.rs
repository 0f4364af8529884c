//! The ID that proves ownership of a lock.

use std::fmt;

use crate::runtime::RandomSource;

/// The unique ID of one attempt to acquire a lock.
///
/// Each attempt uses a new ID, so that a retry cannot mistake an earlier attempt's keys for its
/// own.
///
/// On Redis, waiters are served in ID order. The first 12 hexadecimal digits are the time of the
/// request, in Unix milliseconds on the nodes' clocks. The last 16 are random.
///
/// On the other backends, an ID consists of 8 random digits, 8 digits for the time of the request in
/// Unix seconds, the digit `c`, 12 random digits, and 3 digits for the milliseconds. The IDs of
/// detached and resumed locks contain no time.
///
/// `Debug` shows only some of the random digits, because the full ID is enough to release the lock.
// Packed because 16-byte alignment would add padding to every held lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(Rust, packed(8))]
pub struct OwnerId(u128);

/// Timestamp units per millisecond. Digits 13 to 16 of an ID hold the fraction.
pub(crate) const PARTS: u64 = 1 << 16;

/// The random bits of a [dated](OwnerId::dated) ID. PostgreSQL wakes a waiter by the first eight
/// digits, and a store's queue identifies it by the last 16.
const DATED_RANDOM: u128 = 0xffff_ffff_0000_0000_0fff_ffff_ffff_f000;
/// Digit 17 of a dated ID. Earlier clients use version 4 UUIDs, in which it is 8, 9, a or b.
const DATED_TAG: u128 = 0xc;

impl OwnerId {
    /// Generates an ID without a timestamp, using the operating system's secure random source.
    #[must_use]
    pub fn random() -> Self {
        Self::drawn_from(&RandomSource::System)
    }

    /// Generates an ID that repeats with the seed of a simulation.
    pub(crate) fn drawn_from(random: &RandomSource) -> Self {
        Self(random.bits())
    }

    /// Generates an ID for a caller that started waiting at `time`, in [`PARTS`] of a millisecond.
    pub(crate) fn since(time: u64, source: &RandomSource) -> Self {
        let random = source.bits() & u128::from(u64::MAX);
        Self(u128::from(time) << 64 | random)
    }

    /// Returns the time in an ID from [`since`](Self::since). The first byte of a ticket's ID is zero.
    pub(crate) fn unix_ms(self) -> Option<u64> {
        if self.is_of_ticket() { None } else { u64::try_from(self.0 >> 80).ok() }
    }

    /// Generates an ID that records the time of a request, but does not sort by it.
    pub(crate) fn dated(unix_ms: u64, source: &RandomSource) -> Self {
        let mut random = source.bits() & DATED_RANDOM;
        // Otherwise, the ID would belong to a ticket that is mostly a time, and easy to guess.
        if Self(random).is_of_ticket() {
            random |= 1 << 120;
        }

        let Ok(seconds) = u32::try_from(unix_ms / 1_000) else { return Self(random) };
        let fraction = unix_ms % 1_000;
        Self(random | u128::from(seconds) << 64 | DATED_TAG << 60 | u128::from(fraction))
    }

    /// Returns the Unix milliseconds in an ID from [`dated`](Self::dated), and `None` for a random ID.
    pub(crate) fn date(self) -> Option<u64> {
        let has_tag = self.0 >> 60 & 0xf == DATED_TAG;
        if !has_tag || self.is_of_ticket() {
            return None;
        }

        let seconds = u64::try_from(self.0 >> 64 & 0xffff_ffff).ok()?;
        let fraction = u64::try_from(self.0 & 0xfff).ok()?;
        seconds.checked_mul(1_000)?.checked_add(fraction)
    }

    const fn is_of_ticket(self) -> bool {
        self.0 >> 120 == 0
    }

    pub(crate) const fn of_bits(bits: u128) -> Self {
        Self(bits)
    }

    pub(crate) const fn bits(self) -> u128 {
        self.0
    }

    /// Encodes the ID as hexadecimal. Avoids `fmt` because this runs for every request and reply.
    pub(crate) fn text(self) -> OwnerText {
        let mut text = [0; 32];
        for (digits, byte) in text.as_chunks_mut().0.iter_mut().zip(self.0.to_be_bytes()) {
            *digits = hex_digits(byte);
        }
        OwnerText(text)
    }

    /// Parses the `Display` format.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        if text.len() != 32 {
            return None;
        }
        u128::from_str_radix(text, 16).ok().map(Self)
    }
}

#[expect(clippy::indexing_slicing, reason = "the table has an entry for each byte")]
fn hex_digits(byte: u8) -> [u8; 2] {
    static PAIRS: [[u8; 2]; 256] = {
        let digits = b"0123456789abcdef";
        let mut pairs = [[0; 2]; 256];
        let mut byte = 0;
        while byte < pairs.len() {
            pairs[byte] = [digits[byte / 16], digits[byte % 16]];
            byte += 1;
        }
        pairs
    };
    PAIRS[usize::from(byte)]
}

/// Formats the full ID as 32 hexadecimal digits. On Redis, the lock's value starts with them.
impl fmt::Display for OwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text().as_str())
    }
}

/// A full owner ID in hexadecimal. It must not be logged.
#[derive(Clone, Copy)]
pub(crate) struct OwnerText([u8; 32]);

impl OwnerText {
    pub(crate) fn as_str(&self) -> &str {
        // Hexadecimal digits are always valid UTF-8.
        std::str::from_utf8(&self.0).unwrap_or_default()
    }
}

impl fmt::Debug for OwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OwnerId(..{:08x}..)", self.0 >> 32 & 0xffff_ffff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_differ_and_are_redacted_in_debug() {
        let (a, b) = (OwnerId::random(), OwnerId::random());
        assert_ne!(a, b);
        assert_eq!(a.to_string(), format!("{:032x}", a.bits()));
        assert_eq!(OwnerId(0x0a9).to_string(), format!("{:032x}", 0x0a9));
        let shown = format!("{a:?}");
        assert!(!shown.contains(&a.to_string()), "{shown}");
        assert_eq!(OwnerId::parse(&a.to_string()), Some(a));
        assert_eq!(OwnerId::parse("12"), None);
    }

    #[test]
    fn dated_id_keeps_its_time_and_its_random_digits() {
        let time = 1_797_757_200_123;
        let (mut ever_set, mut ever_clear) = (0, 0);
        // Enough IDs that some of them draw the first byte of a ticket.
        for _ in 0..10_000 {
            let id = OwnerId::dated(time, &RandomSource::System);
            assert_eq!(id.date(), Some(time), "{id}");
            assert_eq!(&id.to_string()[8..17], "6b279910c");
            ever_set |= id.bits();
            ever_clear |= !id.bits();
        }
        assert_eq!(format!("{:x}", ever_set & ever_clear), "ffffffff000000000ffffffffffff000");
        assert_eq!(OwnerId::dated(u64::MAX, &RandomSource::System).date(), None);
    }

    #[test]
    fn ids_of_earlier_clients_and_of_tickets_have_no_date() {
        for _ in 0..10_000 {
            let id = OwnerId::random();
            assert_eq!(id.date(), None, "{id}");
        }
        let resumed = OwnerId::parse("001122336b279910c12345678901207b").unwrap();
        assert_eq!(resumed.date(), None);
    }

    #[test]
    fn ids_sort_by_arrival_time() {
        let time = 1_797_757_200_123 * PARTS + 7;
        let ids = [0, 0, 1, PARTS].map(|later| OwnerId::since(time + later, &RandomSource::System));
        assert_ne!(ids[0], ids[1]);
        assert!(ids[1] < ids[2] && ids[2] < ids[3]);
        assert!(ids[0].to_string().starts_with("01a292ade6fb0007"));
    }
}
