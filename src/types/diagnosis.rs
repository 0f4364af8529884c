//! The result of checking a node's configuration.

use std::time::Duration;

/// One node's configuration and problems, as returned by [`Locker::diagnose`](crate::Locker::diagnose).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The node's address. For Sentinel or Cluster, the seed addresses separated by spaces.
    pub address: String,
    /// For Sentinel or Cluster, the address of the master that was checked.
    pub master: Option<String>,
    /// The server's version, if known.
    pub version: Option<String>,
    /// Redis's `maxmemory-policy`, if known.
    pub eviction_policy: Option<String>,
    /// Whether Redis's append-only file is enabled, if known.
    pub append_only: Option<bool>,
    /// The permissions that the user lacks, in the syntax of `ACL SETUSER`.
    ///
    /// If a required permission is revoked later, the node becomes `Refused` within 5 s, and
    /// recovers when the permission is restored. Refused optional commands are retried after 30 s.
    /// `CLIENT` commands, and `SUBSCRIBE` on Redis 6, are retried on the next connection.
    ///
    /// - Without the permissions for queues, a client's waiters poll. Other clients' waiters that
    ///   rely on it for a hand-off or notification can take up to 2 s. A holder also cannot restore
    ///   its missing keys while others wait.
    /// - Without `PING`, waiters poll, because the client cannot confirm its subscription.
    /// - Without `CLIENT KILL`, a holder whose connection broke during the acquisition may be
    ///   unable to use that node until the node restarts.
    /// - Without `MGET`, batched releases use slightly more server CPU, and polling runs one `GET`
    ///   for each idle job instead of one `MGET` for 250 jobs.
    pub missing_permissions: Vec<String>,
    /// The difference between the server's wall clock and the client's, if known.
    pub clock_offset: Option<Duration>,
    /// The longest TTL that a Redis node has recorded, if known. Quarantines last at least this long.
    pub recorded_ttl: Option<Duration>,
    /// A description of each problem and its fix. Empty if none was found.
    pub problems: Vec<String>,
    /// Known risks that are not configuration errors, such as bugs in the server's version.
    pub warnings: Vec<String>,
    /// How long the sentinels wait before they consider the master down.
    pub(crate) down_after: Option<Duration>,
    /// How long the nodes of a Cluster wait for that.
    pub(crate) cluster_node_timeout: Option<Duration>,
}

/// Parts of the errors with which Redis, PostgreSQL, `PgBouncer` and MySQL refuse one more connection.
const CONNECTION_LIMITS: [&str; 6] = [
    "max number of clients",
    "too many clients",
    "too many connections",
    "remaining connection slots",
    "no more connections allowed",
    "max_user_connections",
];

impl Diagnosis {
    pub(crate) fn unreachable(address: String, cause: &impl std::fmt::Display) -> Self {
        let cause = cause.to_string();
        let problem = if CONNECTION_LIMITS.iter().any(|text| cause.to_lowercase().contains(text)) {
            format!(
                "is at its connection limit ({cause}): raise that limit, or close other connections"
            )
        } else if cause.contains("; ") {
            // The cause ends with a remedy of its own.
            format!("cannot be reached ({cause})")
        } else {
            format!(
                "cannot be reached ({cause}): check the server, its address and the credentials"
            )
        };
        Self { address, problems: vec![problem], ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_server_is_not_called_unreachable() {
        let problem = |cause: &str| Diagnosis::unreachable(String::new(), &cause).problems.concat();
        for cause in [
            "ERR max number of clients reached",
            "FATAL: sorry, too many clients already",
            "1040 (08004): Too many connections",
            "1226 (42000): User 'app' has exceeded the 'max_user_connections' resource",
        ] {
            assert!(problem(cause).starts_with("is at its connection limit"), "{cause}");
        }
        assert!(problem("Connection refused").starts_with("cannot be reached"));
    }

    #[test]
    fn general_advice_is_given_only_without_a_remedy() {
        let problem = |cause: &str| Diagnosis::unreachable(String::new(), &cause).problems.concat();
        assert!(problem("Connection refused").contains("check the server"));
        assert!(!problem("database is a standby; use the primary").contains("check the server"));
    }
}
