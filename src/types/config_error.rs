//! The error for invalid URLs and connection settings.

/// A URL or configuration that does not describe one server that stands alone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The URL cannot be used.
    #[error("invalid node URL {url:?}: {reason}")]
    Url {
        /// The URL, without its credentials.
        url: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The configuration is not for one server that stands alone.
    #[error("a node is one server that stands alone, not {found}")]
    NotStandalone {
        /// What it is for.
        found: &'static str,
    },
    /// The TLS settings are invalid.
    #[error("invalid TLS configuration: {reason}")]
    Tls {
        /// The problem with the settings.
        reason: String,
    },
    /// An option cannot be combined with the configured servers.
    #[error("{option} requires {requirement}")]
    Incompatible {
        /// The builder method.
        option: &'static str,
        /// The kind of server that it applies to.
        requirement: &'static str,
    },
}
