//! The claim to a detached lock, and its text form.
//!
//! The text is `ql1.<deployment>.<ID>.<expiry>.<generations>.<name>.<checksum>`. Numbers are hexadecimal,
//! generations are separated by `-`, and the name is percent-encoded with `~` for `%`. The checksum keeps a damaged ticket
//! from being taken for one that has ended, which would release its lock.

use std::{fmt, str::FromStr, time::Duration};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::{
    error::AcquireError, options::OptionsError, owner_id::OwnerId, report::NodeReports,
    resource::check_name,
};

/// The identity of every detached lock. That of a client contains no space.
pub(crate) const DETACHED: &str = "detached lock";
pub(crate) const MAX_KEEP_FOR: Duration = Duration::from_hours(30 * 24);
const VERSION: &str = "ql1";
/// Fits the longest name and the generations of 256 nodes.
const MAX_LEN: usize = 8192;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// The right to [resume](crate::Locker::resume) a lock that was [detached](crate::LockGuard::detach).
///
/// A ticket converts to and from URL-safe text with `to_string` and `parse`, and with the `serde`
/// feature it is serialized as that text. **Treat it as a secret**, because any client that has it
/// can take the lock. Its `Debug` output shows only the lock's name.
///
#[doc = include_str!("ticket.md")]
#[derive(Clone, PartialEq, Eq)]
#[must_use = "without its ticket, the lock stays blocked until it expires"]
pub struct Ticket {
    pub(crate) name: String,
    pub(crate) id: TicketId,
    /// By the servers' clocks, if they report one.
    pub(crate) expires_ms: u64,
    pub(crate) origin: Origin,
}

/// Where a lock was detached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// A [`fingerprint`] of the backend, its servers and the key prefix.
    pub(crate) deployment: u64,
    /// For each node that confirmed the ticket, a value that changes if it may have lost writes.
    /// On Redis, this is the lineage of its marker.
    pub(crate) generations: Vec<Option<u64>>,
}

/// The first half of the owner IDs of a detached lock and of every attempt to resume it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TicketId(pub(crate) u64);

impl TicketId {
    /// The first byte is zero, so that the ID sorts before those that begin with a time.
    pub(crate) fn new(random: OwnerId) -> Self {
        Self(u64::try_from(random.bits() >> 72).unwrap_or(0).max(1))
    }

    pub(crate) fn of(attempt: OwnerId) -> Self {
        Self(u64::try_from(attempt.bits() >> 64).unwrap_or(0))
    }

    pub(crate) fn owner(self) -> OwnerId {
        OwnerId::of_bits(u128::from(self.0) << 64)
    }

    pub(crate) fn attempt(self, random: OwnerId) -> OwnerId {
        OwnerId::of_bits(self.owner().bits() | (random.bits() & u128::from(u64::MAX)).max(1))
    }
}

pub(crate) fn fingerprint(parts: &[&str]) -> u64 {
    let digest = sha1_smol::Sha1::from(parts.join("\0")).digest().bytes();
    digest.first_chunk().copied().map_or_default(u64::from_be_bytes)
}

impl Ticket {
    /// Returns the name of the lock.
    #[must_use]
    pub fn resource(&self) -> &str {
        &self.name
    }

    fn parse_fields(text: &str) -> Option<Self> {
        let fields: Vec<_> = text.split('.').collect();
        let [_, deployment, id, expires_ms, generations, name, _] = fields[..] else {
            return None;
        };

        Some(Self {
            name: percent_decode_str(&name.replace('~', "%")).decode_utf8().ok()?.into_owned(),
            id: TicketId(parse_hex(id).filter(|id| (1..1 << 56).contains(id))?),
            expires_ms: parse_hex(expires_ms)?,
            origin: Origin {
                deployment: parse_hex(deployment)?,
                generations: parse_generations(generations)?,
            },
        })
    }
}

fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

/// An empty entry stands for a node that did not confirm the ticket.
fn parse_generations(text: &str) -> Option<Vec<Option<u64>>> {
    let mut generations = Vec::new();
    for entry in text.split('-') {
        let generation = if entry.is_empty() { None } else { Some(parse_hex(entry)?) };
        generations.push(generation);
    }
    Some(generations)
}

fn format_generations(generations: &[Option<u64>]) -> String {
    let entries = generations.iter().map(|generation| match generation {
        Some(generation) => format!("{generation:x}"),
        None => String::new(),
    });
    entries.collect::<Vec<_>>().join("-")
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, id: TicketId(id), expires_ms, origin } = self;
        let deployment = origin.deployment;
        let generations = format_generations(&origin.generations);
        let name = utf8_percent_encode(name, ESCAPED).to_string().replace('%', "~");

        let body = format!("{VERSION}.{deployment:x}.{id:x}.{expires_ms:x}.{generations}.{name}");
        write!(f, "{body}.{:08x}", fingerprint(&[&body]) >> 32)
    }
}

impl FromStr for Ticket {
    type Err = TicketError;

    fn from_str(text: &str) -> Result<Self, TicketError> {
        if text.len() > MAX_LEN {
            return Err(TicketError("it is longer than 8192 bytes"));
        }
        let text = text.trim();
        if text.split('.').next() != Some(VERSION) {
            return Err(TicketError("it does not start with \"ql1.\""));
        }

        match Self::parse_fields(text) {
            // Formatting it again also verifies the checksum.
            Some(ticket) if check_name(&ticket.name).is_ok() && ticket.to_string() == text => {
                Ok(ticket)
            }
            _ => Err(TicketError("it is truncated or altered")),
        }
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket").field("resource", &self.name).finish_non_exhaustive()
    }
}

#[cfg(feature = "serde")]
impl serde::Serialize for Ticket {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Ticket {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// The error for text that is not a [`Ticket`]. It does not contain the text.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid ticket: {0}")]
pub struct TicketError(&'static str);

/// The error returned by [`LockGuard::detach`](crate::LockGuard::detach). The lock is released in every case.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DetachError {
    /// The lock was lost before it was detached.
    #[error("cannot detach the lock, because it was lost")]
    Lost,
    /// Too few nodes confirmed the detached lock.
    #[error(
        "cannot detach the lock, because too few nodes confirmed it [{0}]; it is being released"
    )]
    Unconfirmed(NodeReports),
    /// The duration is invalid, or the server does not support tickets.
    #[error("cannot detach the lock: {0}")]
    Options(#[from] OptionsError),
}

/// The error returned by [`Locker::resume`](crate::Locker::resume).
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ResumeError {
    /// The ticket can never be resumed. Other clients may have held the lock since it was detached.
    #[error(
        "the ticket has been used, has expired, or was ended by a server restart or a forced release; \
         acquire the lock normally and reread the state that it protects"
    )]
    Gone,
    /// The ticket belongs to other servers or another key prefix. Nothing was changed.
    #[error("the ticket was issued by a client with other servers or another key prefix")]
    Foreign,
    /// The servers are unavailable, or another client is using the same ticket. The call can be repeated.
    #[error(transparent)]
    Acquire(#[from] AcquireError),
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn any_ticket() -> impl Strategy<Value = Ticket> {
        let generations = prop::collection::vec(any::<Option<u64>>(), 1..8);
        ("(?s).{1,256}", 1_u64..1 << 56, any::<u64>(), any::<u64>(), generations).prop_map(
            |(name, id, expires_ms, deployment, generations)| Ticket {
                name,
                id: TicketId(id),
                expires_ms,
                origin: Origin { deployment, generations },
            },
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(0), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn text_is_url_safe_and_parses_back(ticket in any_ticket()) {
            let text = ticket.to_string();
            prop_assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_~".contains(&byte)));
            prop_assert_eq!(format!("{text}\n").parse(), Ok(ticket));
        }

        #[test]
        fn damaged_text_is_refused(ticket in any_ticket(), at: prop::sample::Index, new in "[!-~]{0,2}") {
            let text = ticket.to_string();
            let at = at.index(text.len());
            prop_assert!(text[..at].parse::<Ticket>().is_err());
            let mut damaged = text.clone();
            damaged.replace_range(at..=at, &new);
            prop_assert_eq!(damaged.parse::<Ticket>().is_ok(), damaged == text);
        }

        #[test]
        fn other_text_is_refused(text in "(ql1\\.)?(?s).{0,64}") {
            prop_assert!(text.parse::<Ticket>().is_err());
        }
    }

    #[test]
    fn size_is_limited_and_debug_output_has_no_secret() {
        let origin = Origin { deployment: u64::MAX, generations: vec![Some(u64::MAX); 256] };
        let ticket = Ticket { name: "\0".repeat(1024), id: TicketId(0xabc), expires_ms: 1, origin };
        assert_eq!(ticket.to_string().parse(), Ok(ticket.clone()));
        assert!(!format!("{ticket:?}").contains("2748") && !format!("{ticket:x?}").contains("abc"));
        let error = "x".repeat(MAX_LEN + 1).parse::<Ticket>().unwrap_err();
        assert_eq!(error.to_string(), "invalid ticket: it is longer than 8192 bytes");
        #[cfg(feature = "serde")]
        assert_eq!(serde_json::from_value::<Ticket>(serde_json::json!(ticket)).unwrap(), ticket);
    }
}
