//! Names the remedy for a certificate that rustls has rejected.

/// rustls's name for an error, and its explanation.
pub(crate) const OLD_VERSION: (&str, &str) = (
    "UnsupportedCertVersion",
    "the server's certificate is X.509 version 1; reissue it as version 3, with a subjectAltName for its host",
);
pub(crate) const CA_AS_SERVER: (&str, &str) = (
    "CaUsedAsEndEntity",
    "the server's certificate is that of a CA; reissue it with basicConstraints CA:FALSE, and a subjectAltName for its host",
);

/// Appends the remedy to `cause`. `option` is the backend's setting for a CA.
#[cfg(any(feature = "etcd", feature = "mysql", feature = "postgres"))]
pub(crate) fn advise_ca(cause: String, option: &str) -> String {
    for (name, explanation) in [OLD_VERSION, CA_AS_SERVER] {
        if cause.contains(name) {
            return format!("{cause}; {explanation}");
        }
    }
    if cause.contains("UnknownIssuer") {
        format!("{cause}; set the server's CA with {option}")
    } else if cause.contains("NotValidForName") {
        format!("{cause}; connect by a name in the certificate's subjectAltName, or reissue it")
    } else {
        cause
    }
}
