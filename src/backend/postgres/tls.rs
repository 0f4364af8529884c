//! Maps libpq's `sslmode` and certificate parameters to rustls.

#[cfg(not(feature = "rustls"))]
use tokio_postgres::NoTls as Handshake;
use tokio_postgres::config::SslMode;
#[cfg(feature = "rustls")]
use tokio_postgres_rustls::MakeRustlsConnect as Handshake;

#[cfg(feature = "rustls")]
use crate::types::tls::TlsOptions;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    Disable,
    #[default]
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl Mode {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        match text {
            "disable" => Ok(Self::Disable),
            "allow" | "prefer" => Ok(Self::Prefer),
            "require" => Ok(Self::Require),
            "verify-ca" => Ok(Self::VerifyCa),
            "verify-full" => Ok(Self::VerifyFull),
            _ => Err("sslmode must be disable, allow, prefer, require, verify-ca or verify-full"),
        }
    }
}

/// The TLS parameters of a URL.
#[derive(Default)]
pub(crate) struct SslParams {
    pub(super) mode: Mode,
    pub(super) root_cert: Option<String>,
    pub(super) cert: Option<String>,
    pub(super) key: Option<String>,
}

#[derive(Clone)]
pub(crate) struct Tls {
    pub(super) mode: SslMode,
    pub(super) handshake: Handshake,
}

impl Tls {
    #[cfg(not(feature = "rustls"))]
    pub(crate) fn new(params: &SslParams) -> Result<Self, String> {
        let has_files: bool =
            params.root_cert.is_some() || params.cert.is_some() || params.key.is_some();
        if params.mode > Mode::Prefer || params.mode == Mode::Prefer && has_files {
            return Err("TLS for PostgreSQL requires the `rustls` feature".to_owned());
        }
        Ok(Self { mode: SslMode::Disable, handshake: Handshake })
    }

    #[cfg(feature = "rustls")]
    pub(crate) fn new(params: &SslParams, options: Option<TlsOptions>) -> Result<Self, String> {
        let mode: Mode = match params.mode {
            Mode::Disable if options.is_some() => {
                return Err("TLS options are set, but the URL has sslmode=disable".to_owned());
            }
            Mode::Prefer | Mode::Require if options.is_some() => Mode::VerifyFull,
            Mode::Prefer | Mode::Require if params.root_cert.is_some() => Mode::VerifyCa,
            Mode::Disable | Mode::Prefer | Mode::Require | Mode::VerifyCa | Mode::VerifyFull => {
                params.mode
            }
        };
        let with_files = || params.load_files(options.unwrap_or_default());
        let (mode, options): (SslMode, TlsOptions) = match mode {
            Mode::Disable => (SslMode::Disable, TlsOptions::new().danger_skip_verification()),
            Mode::Prefer => (SslMode::Prefer, with_files()?.danger_skip_verification()),
            Mode::Require => (SslMode::Require, with_files()?.danger_skip_verification()),
            Mode::VerifyCa => (SslMode::Require, with_files()?.skip_host_name()),
            Mode::VerifyFull => (SslMode::Require, with_files()?),
        };
        let mut config = options.client_config()?;
        // Required by `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(Self { mode, handshake: Handshake::new(config) })
    }
}

#[cfg(feature = "rustls")]
impl SslParams {
    fn load_files(&self, mut options: TlsOptions) -> Result<TlsOptions, String> {
        // The value is omitted from errors, in case it is a key instead of a path.
        let read = |name: &str, path: &str| {
            std::fs::read(path).map_err(|error| format!("cannot read the file in {name}: {error}"))
        };
        if let Some(path) = self.root_cert.as_ref().filter(|path| *path != "system") {
            options = options.ca_pem(read("sslrootcert", path)?);
        }
        match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => {
                Ok(options.client_certificate_pem(read("sslcert", cert)?, read("sslkey", key)?))
            }
            (None, None) => Ok(options),
            _ => Err("sslcert and sslkey must be set together".to_owned()),
        }
    }
}
