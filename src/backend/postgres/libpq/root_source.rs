//! The origin of the root certificates, which determines the rules of verification.

/// The setting that selected the root certificates.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RootSource {
    #[default]
    Parameter,
    Variable,
    /// The system's roots, and possibly `~/.postgresql/root.crt`.
    #[cfg(feature = "rustls")]
    Default,
}
