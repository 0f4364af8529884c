//! The error for invalid URLs and connection settings.

/// An invalid URL or connection setting.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The URL is malformed or unsupported.
    #[error("invalid node URL {url:?}: {reason}")]
    Url {
        /// The URL, without its credentials.
        url: String,
        /// The problem with the URL.
        reason: String,
    },
    /// A standalone Redis server is required, but the configuration is for Sentinel or Cluster.
    #[error(
        "expected a standalone server, found {found}; use single_fred_config() with at least one seed address"
    )]
    NotStandalone {
        /// The kind of deployment that was configured.
        found: &'static str,
    },
    /// The TLS settings are invalid.
    #[error("invalid TLS configuration: {reason}")]
    Tls {
        /// The problem with the settings.
        reason: String,
    },
    /// The key prefix starts or ends with whitespace, or contains a control character.
    #[error(
        "key_prefix is {prefix:?}; remove the surrounding whitespace and the control characters, \
         or this program shares no locks with those that lack them"
    )]
    KeyPrefix {
        /// The rejected prefix.
        prefix: String,
    },
    /// An option cannot be combined with the configured servers or another option.
    #[error("{option} requires {requirement}")]
    Incompatible {
        /// The builder method.
        option: &'static str,
        /// The kind of server or the setting that it needs.
        requirement: &'static str,
    },
}
