//! The `[tls]` table of the config file.

use std::path::PathBuf;

use quorumlock::LockerBuilder;
use serde::Deserialize;

use crate::{failure::Failure, limits::End};

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "rustls"), expect(dead_code, reason = "parsed only to name the feature"))]
pub(crate) struct Tls {
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    #[serde(default)]
    danger_skip_verification: bool,
}

impl Tls {
    #[cfg(feature = "rustls")]
    pub(crate) fn apply(&self, builder: LockerBuilder) -> Result<LockerBuilder, Failure> {
        let read = |path: &PathBuf| {
            std::fs::read(path).map_err(|error| {
                Failure::new(End::Usage, &format!("cannot read {}: {error}", path.display()))
            })
        };
        let mut options: quorumlock::TlsOptions = quorumlock::TlsOptions::new();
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
        Ok(builder.tls(if self.danger_skip_verification {
            options.danger_skip_verification()
        } else {
            options
        }))
    }

    #[cfg(not(feature = "rustls"))]
    #[expect(clippy::unused_self, reason = "same signature as with the feature")]
    pub(crate) fn apply(&self, _: LockerBuilder) -> Result<LockerBuilder, Failure> {
        Err(Failure::new(End::Usage, "[tls] requires a build with the `rustls` feature"))
    }
}
