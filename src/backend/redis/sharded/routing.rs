//! Maps lock names to shards, and shards to key prefixes. Both are a stored format, which
//! `LockerBuilder::key_prefix` documents.

use redis_protocol::redis_keyslot;

use crate::{backend::redis::protocol::shard::Shard, types::retention::lock_of};

const SLOTS: usize = 16_384;
/// A tag's slot is closer than this to the middle of its range.
const TOLERANCE: usize = 32;
/// A larger number after `#` is no permit, so names such as `order#1000` are spread.
const MAX_SLOT_SUFFIX: u16 = 512;

fn slot_of(text: &str) -> usize {
    redis_keyslot(text.as_bytes()).into()
}

/// Returns the index of the shard that stores a lock or a job record.
pub(super) fn shard_of(name: &str, count: usize) -> usize {
    slot_of(stem(name)).checked_rem(count).unwrap_or(0)
}

/// Removes every suffix that a recipe may have added, so that all its keys share a shard even if
/// its own name ends in such a suffix.
fn stem(mut name: &str) -> &str {
    loop {
        let shorter = match name.rsplit_once('#') {
            Some((stem, "read" | "write")) => stem,
            Some((stem, slot)) if matches!(slot.parse(), Ok(0..=MAX_SLOT_SUFFIX)) => stem,
            Some((stem, part)) if part.starts_with("partition-") || part.starts_with("member-") => {
                stem
            }
            _ => lock_of(name),
        };
        if shorter.len() == name.len() {
            return name;
        }
        name = shorter;
    }
}

/// Returns the shard's key prefix. `home` is that of an unsharded client, with its hash tag.
///
/// The slots are divided into as many ranges as there are shards, and each range gets one shard. An
/// evenly divided Cluster of that size therefore has one on each master.
#[expect(clippy::arithmetic_side_effects, reason = "`count` is from 1 to 16")]
pub(crate) fn prefix_of(Shard { index, count }: Shard, home: &str) -> String {
    if index == 0 {
        return home.to_owned();
    }
    let range = (slot_of(home) * count / SLOTS + index) % count;
    let middle = (2 * range + 1) * SLOTS / (2 * count);

    let mut tag = 0_u32;
    while slot_of(&tag.to_string()).abs_diff(middle) >= TOLERANCE {
        tag += 1;
    }
    format!("{{{tag}}}{home}{index}/{count}:")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{backend::redis::protocol::shard::MAX_SHARDS, types::retention::occurrence_key};

    #[test]
    fn names_keep_their_shards() {
        let names = ["orders:42", "backup", "{customer:7}:cart", "order#512", "order#513", "größe"];
        assert_eq!(names.map(|name| shard_of(name, 9)), [2, 6, 2, 5, 5, 2]);
        assert_eq!(names.map(|name| shard_of(name, 16)), [6, 10, 9, 9, 8, 1]);
    }

    #[test]
    fn shards_keep_their_prefixes_and_markers() {
        let prefixes: Vec<_> =
            Shard::all(3).map(|shard| prefix_of(shard, "{quorumlock:}")).collect();
        assert_eq!(prefixes, ["{quorumlock:}", "{716}{quorumlock:}1/3:", "{26}{quorumlock:}2/3:"]);

        let last = Shard { index: 15, count: 16 };
        assert_eq!(prefix_of(last, "app:{locks}:"), "{18}app:{locks}:15/16:");
        assert_eq!(last.members(), "shard 15, with shards=16");
    }

    #[test]
    fn all_keys_of_a_recipe_share_a_shard() {
        for name in ["job", "#", "#1", "a#write", "a#read", "a#7", "a{", "a@occurrence:5"] {
            let locks =
                ["#0", "#1", "#512", "#write", "#read#64", "#partition-1023", "#member-1-of-12"]
                    .map(|suffix| format!("{name}{suffix}"));
            for key in locks.into_iter().chain([occurrence_key(name, u64::MAX)]) {
                assert_eq!(stem(&key), stem(name), "{key}");
            }
        }
    }

    #[test]
    fn each_range_of_slots_has_one_shard() {
        for count in 1..=MAX_SHARDS {
            let range = |shard| slot_of(&prefix_of(shard, "{quorumlock:}")) * count / SLOTS;
            let mut ranges: Vec<_> = Shard::all(count).map(range).collect();
            ranges.sort_unstable();
            assert!(ranges.into_iter().eq(0..count), "{count}");
        }
    }
}
