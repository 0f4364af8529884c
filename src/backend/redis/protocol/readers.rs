//! Reads the value of a key that readers share. `reader_list.lua` describes it.

use std::time::Duration;

/// The value of a free key that only writers may take.
pub(crate) const CLOSED: &str = "!closed";

/// An owner of one node's key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct KeyOwner {
    /// The owner's value as a writer, which a downgrade therefore does not change.
    pub(crate) value: String,
    pub(crate) remaining: Duration,
    pub(crate) is_reader: bool,
}

/// Returns a reader's value without its mark, or `None` for any other value.
pub(crate) fn as_writer(value: &str) -> Option<String> {
    let (marked_owner, identity) = value.split_once('@')?;
    Some(format!("{}@{identity}", marked_owner.strip_suffix('+')?))
}

/// Returns the writer or the unexpired readers of a key that has `remaining` left.
pub(crate) fn owners(value: &str, remaining: Duration) -> Vec<KeyOwner> {
    let Some(single_reader) = as_writer(value) else {
        return vec![KeyOwner { value: value.to_owned(), remaining, is_reader: false }];
    };
    let Some((list, _closed_until)) = value.rsplit_once('\t') else {
        return vec![KeyOwner { value: single_reader, remaining, is_reader: true }];
    };

    let entries: Vec<_> = list.split('\t').filter_map(parse_entry).collect();
    let last_deadline = entries.last().map_or_default(|(_, deadline)| *deadline);
    let mut readers = Vec::new();
    for (value, deadline) in entries {
        if let Some(remaining) = remaining.checked_sub(last_deadline.saturating_sub(deadline)) {
            readers.push(KeyOwner { value, remaining, is_reader: true });
        }
    }
    readers
}

fn parse_entry(entry: &str) -> Option<(String, Duration)> {
    let (value, deadline_ms) = entry.rsplit_once(' ')?;
    Some((as_writer(value)?, Duration::from_millis(deadline_ms.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(value: &str, remaining_ms: u64) -> Vec<(String, u128, bool)> {
        let owners = owners(value, Duration::from_millis(remaining_ms)).into_iter();
        owners.map(|owner| (owner.value, owner.remaining.as_millis(), owner.is_reader)).collect()
    }

    #[test]
    fn single_owner_has_the_ttl_of_the_key() {
        assert_eq!(parsed("1@a+@b", 7), [("1@a+@b".to_owned(), 7, false)]);
        assert_eq!(parsed("1+@a", 7), [("1@a".to_owned(), 7, true)]);
    }

    #[test]
    fn listed_readers_expire_before_the_key() {
        let expected = [("2@revoked lock".to_owned(), 5, true), ("3@c".to_owned(), 15, true)];
        for closed_until in ["", "99"] {
            let list = format!("1+@a 10\t2+@revoked lock 30\t3+@c 40\t{closed_until}");
            assert_eq!(parsed(&list, 15), expected);
        }
    }
}
