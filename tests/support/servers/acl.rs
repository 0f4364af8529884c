//! Redis users with the documented ACL permissions.

use quorumlock::LockerBuilder;

use super::{Reply, Server, client::builder};

/// The full ACL from `docs/backends/redis.md`.
pub const PERMISSIONS: &str = "on >pw resetkeys ~quorumlock:* resetchannels &quorumlock:* -@all +evalsha +eval \
     +script|load +ping +info +client|id +client|kill +exists +pttl +get +set +pexpire +del +incr \
     +subscribe +publish +time +zadd +zpopmin +zremrangebylex";

/// Creates or updates an ACL user.
#[track_caller]
pub fn set_user(server: &Server, name: &str, rules: &[&str]) {
    let command: Vec<&str> =
        ["ACL", "SETUSER", name].into_iter().chain(rules.iter().copied()).collect();
    assert_eq!(server.command(&command), Reply::Text("OK".to_owned()));
}

/// Returns the URL for a user with the documented ACL plus `changes`.
pub fn user_url(server: &Server, name: &str, changes: &[&str]) -> String {
    let rules: Vec<&str> = PERMISSIONS.split_whitespace().chain(changes.iter().copied()).collect();
    set_user(server, name, &rules);
    format!("redis://{name}:pw@{}", server.addr())
}

/// Returns a single-node builder for a user with the documented ACL plus `changes`.
pub fn as_user(server: &Server, name: &str, changes: &[&str]) -> LockerBuilder {
    let url = user_url(server, name, changes);
    builder().urls(&url)
}
