//! Connection strings and TLS, as libpq interprets them.

#[cfg(feature = "rustls")]
mod certificate;
#[cfg(feature = "rustls")]
mod verifier;
pub(crate) mod tls;
mod conninfo;
pub(super) mod parameters;
pub(crate) mod endpoint;

/// The setting that selected the root certificates.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum RootSource {
    #[default]
    Parameter,
    Variable,
    /// The system's roots, and possibly `~/.postgresql/root.crt`.
    #[cfg(feature = "rustls")]
    Default,
}
