//! Applies the `[tls]` table of the config file.

use quorumlock::LockerBuilder;

use crate::{exit::End, output::failure::Failure, settings::config::Tls};

impl Tls {
    #[cfg(feature = "rustls")]
    pub(crate) fn apply(&self, builder: LockerBuilder) -> Result<LockerBuilder, Failure> {
        // The client rereads regular files. A pipe can only be read once, so it gets the contents.
        let read = |path| super::config::read_text(path).map(String::into_bytes);
        let mut options = quorumlock::TlsOptions::new();
        if let Some(path) = &self.ca_file {
            let bundle = read(path)?;
            options = if path.is_file() { options.ca_file(path) } else { options.ca_pem(bundle) };
        }

        options = match (&self.cert_file, &self.key_file) {
            (Some(chain_file), Some(key_file)) => {
                let chain = read(chain_file)?;
                let key = read(key_file)?;
                if chain_file.is_file() && key_file.is_file() {
                    options.client_certificate_files(chain_file, key_file)
                } else {
                    options.client_certificate_pem(chain, key)
                }
            }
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
