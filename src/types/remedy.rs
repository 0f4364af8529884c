//! The advice in error messages that names a method or option.
//!
//! The CLI has other names for those, so it installs its own wording when it starts. Messages then have
//! the right terms wherever they appear, including the public variants' `String` fields and the log.

use std::{fmt, sync::OnceLock};

/// What the user can change to avoid a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Wait longer for the first connection.
    AwaitServers,
    /// Wait for the end of a quarantine.
    AwaitQuarantine,
    /// Add a user name to the credentials.
    SetUsername,
    /// Supply a password.
    SetPassword,
    /// Put a colon before the password in the URL.
    AddColon,
    /// The name of the TLS options as a whole.
    TlsOptions,
    /// The name of the option for the server's CA.
    CaOption,
    /// The name of the option for a client certificate.
    ClientCertificateOption,
    /// The name of the option that accepts any certificate.
    SkipVerificationOption,
}

static WORDING: OnceLock<fn(Remedy) -> &'static str> = OnceLock::new();

impl Remedy {
    /// Replaces the library's wording in this process. Only the first call has an effect.
    pub fn set_wording(wording: fn(Self) -> &'static str) {
        WORDING.get_or_init(|| wording);
    }

    pub(crate) fn text(self) -> &'static str {
        WORDING.get().map_or_else(|| self.for_library(), |wording| wording(self))
    }

    fn for_library(self) -> &'static str {
        match self {
            Self::AwaitServers => {
                "to wait for servers that start later, raise connect_timeout or use connect_lazy()"
            }
            Self::AwaitQuarantine => "call wait_until_ready() to wait until the quarantine ends",
            Self::SetUsername => "give a user name with the password",
            Self::SetPassword => "add it to the URL, as in SCHEME://:password@host",
            Self::AddColon => "a password follows a colon, as in SCHEME://:password@host",
            Self::TlsOptions => "tls()",
            Self::CaOption => "the TLS option ca_file",
            Self::ClientCertificateOption => "the TLS option client_certificate_files",
            Self::SkipVerificationOption => "TlsOptions::danger_skip_verification()",
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}
