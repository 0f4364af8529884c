//! Connection strings and TLS, as libpq interprets them.

mod root_source;
#[cfg(feature = "rustls")]
mod certificate;
#[cfg(feature = "rustls")]
mod verifier;
pub(crate) mod tls;
mod conninfo;
pub(super) mod parameters;
pub(crate) mod endpoint;
