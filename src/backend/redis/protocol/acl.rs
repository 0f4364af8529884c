//! The remedy for a missing ACL permission. A server reports only the first, so this lists all.

use super::FleetKeys;

const COMMANDS: &str = "+evalsha +eval +script|load +ping +info +client|id +client|kill +exists +pttl +get +set \
    +pexpire +del +incr +subscribe +publish +time +zadd +zpopmin +zremrangebylex +hmget +hset +hdel +hscan";

/// Precedes a command that the server does not have, in the reply of `acl.lua`.
pub(crate) const UNKNOWN_COMMAND: char = '?';

/// Returns the advice for the user of `keys`. `extra` lists the commands that only this deployment needs.
pub(crate) fn advice(keys: &FleetKeys, extra: &str) -> String {
    let prefix = &escape_glob(keys.prefix.as_str());
    let prefixes = of_all_shards(prefix).unwrap_or_else(|| vec![prefix.to_owned()]);
    let patterns: Vec<_> = prefixes.iter().map(|prefix| format!("~{prefix}* &{prefix}*")).collect();
    let patterns = patterns.join(" ");
    let raw_keys = if keys.is_raw { " ~YOUR_LOCK_NAMES*" } else { "" };
    format!(
        "grant all permissions for locking with `ACL SETUSER YOUR_USER {patterns}{raw_keys} {COMMANDS}{extra}`, \
         without the ~ or & patterns if the user already has ~* or &*; docs/backends/redis.md lists the optional ones"
    )
}

fn escape_glob(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if "*?[]\\".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// Turns a shard's prefix, such as `{7}{quorumlock:}2/9:`, into the unsharded one and a pattern for all shards.
fn of_all_shards(prefix: &str) -> Option<Vec<String>> {
    let (tag, rest) = prefix.strip_prefix('{')?.split_once('}')?;
    tag.parse::<u32>().ok()?;
    let (home_and_index, count) = rest.rsplit_once('/')?;
    let home = home_and_index.trim_end_matches(|c: char| c.is_ascii_digit());
    Some(vec![home.to_owned(), format!("{{*}}{home}*/{count}")])
}
