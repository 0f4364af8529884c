//! Connection strings and TLS, as libpq interprets them.
//!
//! `docs/backends/urls.md` has the parameters, variables and modes. These rules cover the corner cases:
//!
//! - Every certificate in `sslrootcert` is trusted as a root, even if it is expired or an intermediate.
//!   Roots from `PGSSLROOTCERT` and `root.crt` must be self-signed.
//! - Except with the system's roots, the client accepts the same kinds of certificate as libpq: self-signed,
//!   X.509 v1, or with the host name only in the common name. Their chain must end at a self-signed root in
//!   the bundle, and have no name constraints.
//! - If `PGSSLCRL`, `PGSSLCRLDIR` or `~/.postgresql/root.crl` supplies a revocation list, `verify-ca` and
//!   `verify-full` refuse those kinds of certificate, and the roots from `PGSSLROOTCERT` and `root.crt`.
//!   `sslrootcert` and the system's roots still apply, without the list.
//! - `PGSSLCERT` and `PGSSLKEY` are ignored with a logged warning if the key is missing, encrypted or
//!   otherwise unusable.
//! - These parameters are refused: `gssencmode=require`, `sslcrl`, `sslcrldir`, `sslcertmode` other than
//!   `allow`, `sslidentity`, `require_auth`, `requirepeer`, `service` and `passfile`.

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
