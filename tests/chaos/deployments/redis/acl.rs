//! The clients' ACL users. Faults and the cache use the default user.

pub(super) const USER: &str = "locks";
/// Has the permissions that version 0.1.2 documented.
pub(super) const OLD_USER: &str = "old";
pub(super) const USERS: [&str; 2] = [USER, OLD_USER];
pub(super) const PASSWORD: &str = "pw";

const OLD_RULES: &str = "~quorumlock:* resetchannels &quorumlock:* -@all +evalsha +eval \
    +script|load +ping +info +client|id +client|kill +exists +pttl +get +set +pexpire +del +incr \
    +subscribe +publish +time +zadd +zpopmin +zremrangebylex";
/// The mirror's commands, and those that `docs/backends/redis.md` lists for single features.
const NEWER_RULES: &str = "+hmget +hset +hdel +hscan +config|get +zrange +mget +scan";

/// A node is refused without one of these.
pub(super) const REQUIRED: [&str; 8] =
    ["info", "evalsha", "get", "set", "exists", "pexpire", "del", "incr"];
/// Waiters poll without one of these.
pub(super) const OPTIONAL: [&str; 3] = ["publish", "subscribe", "ping"];

/// Returns the lines of a configuration file that create the users.
pub(super) fn config() -> String {
    format!(
        "user {USER} on >{PASSWORD} {OLD_RULES} {NEWER_RULES}\n\
         user {OLD_USER} on >{PASSWORD} {OLD_RULES}"
    )
}
