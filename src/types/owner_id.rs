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
/// `Debug` shows only some of the random digits, because the full ID is enough to release the lock.
// Packed because 16-byte alignment would add padding to every held lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(Rust, packed(8))]
pub struct OwnerId(u128);

/// Timestamp units per millisecond. Digits 13 to 16 of an ID hold the fraction.
pub(crate) const PARTS: u64 = 1 << 16;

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
        let is_ticket = self.0 >> 120 == 0;
        if is_ticket { None } else { u64::try_from(self.0 >> 80).ok() }
    }

    pub(crate) const fn of_bits(bits: u128) -> Self {
        Self(bits)
    }

    pub(crate) const fn bits(self) -> u128 {
        self.0
    }

    /// Encodes the ID as hexadecimal. Avoids `fmt` because this runs for every request and reply.
    pub(crate) fn text(self) -> OwnerText {
        let digit = |half: u8| half.wrapping_add(if half < 10 { b'0' } else { b'a' - 10 });
        let mut text = [0; 32];
        for (digits, byte) in text.chunks_exact_mut(2).zip(self.0.to_be_bytes()) {
            digits.copy_from_slice(&[digit(byte >> 4), digit(byte & 15)]);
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
    fn ids_sort_by_arrival_time() {
        let time = 1_797_757_200_123 * PARTS + 7;
        let ids = [0, 0, 1, PARTS].map(|later| OwnerId::since(time + later, &RandomSource::System));
        assert_ne!(ids[0], ids[1]);
        assert!(ids[1] < ids[2] && ids[2] < ids[3]);
        assert!(ids[0].to_string().starts_with("01a292ade6fb0007"));
    }
}
