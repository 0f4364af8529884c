//! Applies the `[tls]` table of the config file.

use quorumlock::LockerBuilder;

use crate::{exit::End, output::failure::Failure, settings::config::Tls};

impl Tls {
    #[cfg(feature = "rustls")]
    pub(crate) fn apply(&self, builder: LockerBuilder) -> Result<LockerBuilder, Failure> {
        let read = |path| super::config::read_text(path).map(String::into_bytes);
        let mut options = quorumlock::TlsOptions::new();
        if let Some(path) = &self.ca_file {
            options = options.ca_pem(read(path)?);
        }

        options = match (&self.cert_file, &self.key_file) {
            (Some(chain), Some(key)) => options.client_certificate_pem(read(chain)?, read(key)?),
            (None, None) => options,
            _ => {
                return Err(Failure::new(
                    End::Usage,
                    "cert_file and key_file must be set together",
                ));
            }
        };

        if self.danger_skip_verification {
            options = options.danger_skip_verification();
        }
        Ok(builder.tls(options))
    }

    #[cfg(not(feature = "rustls"))]
    #[expect(clippy::unused_self, reason = "same signature as with the feature")]
    pub(crate) fn apply(&self, _: LockerBuilder) -> Result<LockerBuilder, Failure> {
        Err(Failure::new(End::Usage, "[tls] requires a build with the `rustls` feature"))
    }
}
