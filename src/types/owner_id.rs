//! The value that says whose a key is.

use std::fmt;

use crate::runtime::rng::RandomSource;

/// The identity of one attempt to acquire a lock, never used twice.
///
/// Each *attempt* has its own, not each lock: a retry that reused one could not tell what its
/// predecessor left behind from what it set itself.
///
/// The first 12 digits are the time at which the lock was asked for, in milliseconds since 1970 by the nodes' clocks:
/// those who wait get the lock in the order of their ids. The last 16 are random.
///
/// `Debug` shows only some of the random digits: whoever knows the whole id can release the lock.
// Packed: with the alignment of its number, each held lock would take more memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(Rust, packed(8))]
pub struct OwnerId(u128);

/// Of how many parts of a millisecond the second 4 digits say which.
pub(crate) const PARTS: u64 = 1 << 16;

impl OwnerId {
    /// A fresh id, from a cryptographically secure generator that the OS seeded. It says no time.
    #[must_use]
    pub fn random() -> Self {
        Self(RandomSource::System.bits())
    }

    /// The id of one who asks for a lock since then, in [`PARTS`] of a millisecond.
    pub(crate) fn since(time: u64, source: &RandomSource) -> Self {
        let random = source.bits() & u128::from(u64::MAX);
        Self(u128::from(time) << 64 | random)
    }

    pub(crate) const fn of_bits(bits: u128) -> Self {
        Self(bits)
    }

    pub(crate) const fn bits(self) -> u128 {
        self.0
    }

    /// What `Display` writes, without its machinery: it is needed for each command and each reply.
    pub(crate) fn text(self) -> OwnerText {
        let digit = |half: u8| half.wrapping_add(if half < 10 { b'0' } else { b'a' - 10 });
        let mut text = [0; 32];
        for (digits, byte) in text.chunks_exact_mut(2).zip(self.0.to_be_bytes()) {
            digits.copy_from_slice(&[digit(byte >> 4), digit(byte & 15)]);
        }
        OwnerText(text)
    }

    /// Reads what `Display` writes.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        (text.len() == 32).then(|| u128::from_str_radix(text, 16).ok().map(Self)).flatten()
    }
}

/// The whole id as 32 hexadecimal digits: what the value of the lock's key begins with, as `redis-cli` shows it.
impl fmt::Display for OwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text().as_str())
    }
}

/// The text of an owner id: all of it, so it is not to be shown.
#[derive(Clone, Copy)]
pub(crate) struct OwnerText([u8; 32]);

impl OwnerText {
    pub(crate) fn as_str(&self) -> &str {
        // They are digits.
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
    fn who_came_first_has_the_smaller_id() {
        let time = 1_797_757_200_123 * PARTS + 7;
        let ids = [0, 0, 1, PARTS].map(|later| OwnerId::since(time + later, &RandomSource::System));
        assert_ne!(ids[0], ids[1]);
        assert!(ids[1] < ids[2] && ids[2] < ids[3]);
        assert!(ids[0].to_string().starts_with("01a292ade6fb0007"));
    }
}
