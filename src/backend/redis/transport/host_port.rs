//! The network address of a server.

use std::fmt;

pub(super) const ANNOUNCED_ADDRESS: &str = "the master's announced address";

/// For a Unix socket, the host is its path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostPort {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl HostPort {
    pub(crate) fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port }
    }

    /// Parses `host:port`. An IPv6 host may be written with or without brackets.
    pub(crate) fn parse(address: &str) -> Option<Self> {
        let (host, port) = address.rsplit_once(':')?;
        Some(Self::new(host, port.parse().ok()?))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// Names the server settings that decide the address of a `master` that has not replied.
pub(super) fn announced_address_advice(master: &HostPort, is_cluster: bool) -> String {
    let settings = if is_cluster {
        "cluster-announce-ip and cluster-announce-port"
    } else {
        "`sentinel monitor`, replica-announce-ip and replica-announce-port"
    };
    format!(
        "if this host cannot reach {ANNOUNCED_ADDRESS} {master}, as with Docker or NAT, correct {settings}"
    )
}
