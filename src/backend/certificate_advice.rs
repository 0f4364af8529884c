//! Names the remedy for a certificate that rustls has rejected.

/// Appends the backend's `option` for a CA to `cause`, if the server's CA is not trusted.
pub(crate) fn advise_ca(cause: String, option: &str) -> String {
    if cause.contains("UnknownIssuer") {
        format!("{cause}; set the server's CA with {option}")
    } else {
        cause
    }
}
