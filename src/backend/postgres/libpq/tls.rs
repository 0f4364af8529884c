//! Maps libpq's `sslmode`, its certificate parameters and their environment variables to rustls.

use std::path::Path;

#[cfg(not(feature = "rustls"))]
use tokio_postgres::NoTls as Handshake;
use tokio_postgres::config::SslMode;
#[cfg(feature = "rustls")]
use tokio_postgres_rustls::MakeRustlsConnect as Handshake;

#[cfg(feature = "rustls")]
use {
    super::verifier::{self, Trust},
    crate::types::tls::TlsOptions,
    fred::rustls::{ClientConfig, sign::CertifiedKey},
};

use super::RootSource;

const MIN_VERSION: &str = "PGSSLMINPROTOCOLVERSION";

/// Returns an environment variable, unless it is unset or empty.
pub(crate) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    #[default]
    Disable,
    /// Also stands for `allow`, which tries the same two connections in the less safe order.
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl Mode {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        match text {
            "disable" => Ok(Self::Disable),
            "allow" | "prefer" => Ok(Self::Prefer),
            "require" | "no-verify" => Ok(Self::Require),
            "verify-ca" => Ok(Self::VerifyCa),
            "verify-full" => Ok(Self::VerifyFull),
            _ => Err("sslmode must be disable, allow, prefer, require, verify-ca or verify-full"),
        }
    }
}

/// Returns whether a minimum protocol version excludes TLS 1.2, or `None` if it is invalid.
pub(super) fn is_tls13(version: &str) -> Option<bool> {
    match &*version.to_ascii_lowercase() {
        "tlsv1" | "tlsv1.1" | "tlsv1.2" => Some(false),
        "tlsv1.3" => Some(true),
        _ => None,
    }
}

/// The TLS parameters of a connection string.
#[derive(Default)]
#[cfg_attr(not(feature = "rustls"), allow(dead_code, reason = "most fields configure rustls"))]
pub(crate) struct SslParams {
    pub(super) mode: Option<Mode>,
    /// The weakest mode that the other parameters allow.
    floor: Mode,
    pub(super) root_cert: Option<String>,
    root_source: RootSource,
    pub(super) cert: Option<String>,
    pub(crate) key: Option<String>,
    /// `PGSSLCERT` and its key, if the string names neither.
    inherited_identity: Option<(String, String)>,
    /// Whether libpq would load a certificate revocation list.
    has_crl: bool,
    /// `~/.postgresql/root.crt`, if it exists.
    default_root_cert: Option<String>,
    pub(super) omits_server_name: bool,
    pub(super) requires_tls13: Option<bool>,
    /// Whether all hosts are Unix sockets, which never use TLS.
    pub(super) is_local: bool,
}

impl SslParams {
    pub(super) fn raise(&mut self, floor: Mode) {
        self.floor = self.floor.max(floor);
    }

    pub(super) fn mode(&self) -> Mode {
        self.mode.unwrap_or(Mode::Prefer).max(self.floor)
    }

    /// Fills unset parameters from the environment. A variable never weakens what the string alone would do.
    pub(super) fn with_variables(mut self, variables: Variables<'_>) -> Result<Self, String> {
        if self.mode() == Mode::Disable {
            return Ok(self);
        }
        let is_local = self.is_local;
        let variables = |name: &str| variables(name).filter(|_| !is_local);
        let exists = |path: &String| is_pem(path) || Path::new(path).exists();
        let (root_cert, cert, key) =
            (variables("PGSSLROOTCERT"), variables("PGSSLCERT"), variables("PGSSLKEY"));
        let in_home = |name: &str| {
            variables("HOME").map(|home| format!("{home}/.postgresql/{name}")).filter(exists)
        };
        let (default_root_cert, key) =
            (in_home("root.crt"), key.or_else(|| in_home("postgresql.key")));
        let legacy = variables("PGREQUIRESSL").filter(|flag| flag == "1").map(|_| "require".into());
        if let Some(mode) = variables("PGSSLMODE").or(legacy).filter(|_| self.mode.is_none()) {
            self.raise(Mode::parse(&mode).map_err(|reason| format!("PGSSLMODE: {reason}"))?);
        }
        if let Some(version) = variables(MIN_VERSION).filter(|_| self.requires_tls13.is_none()) {
            let invalid = || format!("{MIN_VERSION} must be TLSv1, TLSv1.1, TLSv1.2 or TLSv1.3");
            self.requires_tls13 = Some(is_tls13(&version).ok_or_else(invalid)?);
        }
        let lists = [variables("PGSSLCRL"), variables("PGSSLCRLDIR"), in_home("root.crl")];
        self.has_crl = lists.iter().flatten().any(exists);
        let cert = cert.filter(|cert| {
            exists(cert) && variables("PGSSLCERTMODE").as_deref() != Some("disable")
        });
        match (&self.cert, &self.key) {
            (None, None) => self.inherited_identity = cert.zip(key),
            (None, Some(_)) => self.cert = cert,
            (Some(_), _) => self.key = self.key.or(key),
        }
        // Prisma names the root certificate `sslcert`.
        if self.key.is_none() && self.root_cert.is_none() {
            self.root_cert = self.cert.take();
        }
        if self.root_cert.is_some() || root_cert.as_deref() == Some("system") {
            self.raise(Mode::VerifyCa);
        }
        // `prefer` would fall back to plaintext if verification failed. As in libpq, `require` tolerates a missing file.
        let mode = self.mode();
        let applies = |path: &String| mode > Mode::Require || mode == Mode::Require && exists(path);
        if self.root_cert.is_none() {
            (self.root_cert, self.root_source) = (root_cert.filter(applies), RootSource::Variable);
        }
        self.default_root_cert = default_root_cert;
        Ok(self)
    }
}

/// sqlx accepts the contents of a file in place of its path.
fn is_pem(value: &str) -> bool {
    value.trim_start().starts_with("-----BEGIN")
}

#[derive(Clone)]
pub(crate) struct Tls {
    pub(crate) mode: SslMode,
    pub(crate) handshake: Handshake,
}

impl Tls {
    #[cfg(not(feature = "rustls"))]
    pub(crate) fn new(params: SslParams, variables: Variables<'_>) -> Result<Self, String> {
        let has_files = params.cert.is_some() || params.key.is_some();
        let mode = params.with_variables(variables)?.mode();
        if mode > Mode::Prefer || mode == Mode::Prefer && has_files {
            return Err("TLS for PostgreSQL, which the connection string or a PGSSL* variable \
                selects, requires the `rustls` feature"
                .to_owned());
        }
        Ok(Self { mode: SslMode::Disable, handshake: Handshake })
    }

    /// `options` take the place of the environment variables.
    #[cfg(feature = "rustls")]
    pub(crate) fn new(
        mut params: SslParams,
        variables: Variables<'_>,
        options: Option<TlsOptions>,
    ) -> Result<Self, String> {
        let mut config = if let Some(options) = options {
            if variables(MIN_VERSION).is_some_and(|version| is_tls13(&version) != Some(false)) {
                tracing::warn!("{MIN_VERSION} is ignored, because TLS options are set");
            }
            params.config_with(options)?
        } else {
            params = params.with_variables(variables)?;
            params.config()?
        };
        // Required by `sslnegotiation=direct`.
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        config.enable_sni = !params.omits_server_name;
        let mode = match params.mode() {
            Mode::Disable => SslMode::Disable,
            Mode::Prefer => SslMode::Prefer,
            Mode::Require | Mode::VerifyCa | Mode::VerifyFull => SslMode::Require,
        };
        Ok(Self { mode, handshake: Handshake::new(config) })
    }
}

#[cfg(feature = "rustls")]
type Identity = (Vec<u8>, Vec<u8>);

#[cfg(feature = "rustls")]
impl SslParams {
    /// Verifies by the rules of libpq.
    fn config(&self) -> Result<ClientConfig, String> {
        let mode = self.mode();
        if mode == Mode::Disable {
            return verifier::client_config(None, None, false);
        }
        let trust = |roots, source| {
            // `require` promises no verification, so an unchecked revocation list does not fail it.
            let has_crl = self.has_crl && mode >= Mode::VerifyCa;
            Some(Trust { roots, checks_name: mode == Mode::VerifyFull, source, has_crl })
        };
        let trust = match (self.roots()?, &self.root_cert, &self.default_root_cert) {
            (Some(roots), ..) => trust(Some(roots), self.root_source),
            _ if mode < Mode::VerifyCa => None,
            (None, None, Some(path)) => {
                trust(read("~/.postgresql/root.crt", path).ok(), RootSource::Default)
            }
            (None, ..) => trust(None, RootSource::Default),
        };
        let identity = match self.identity()? {
            Some((chain, key)) => Some(verifier::certified_key(&chain, &key)?),
            None => self.inherited_key(),
        };
        verifier::client_config(trust, identity, self.requires_tls13 == Some(true))
    }

    /// The variables may be meant for another program, and the server may not need a certificate.
    fn inherited_key(&self) -> Option<CertifiedKey> {
        let (cert, key) = self.inherited_identity.as_ref()?;
        let load = || verifier::certified_key(&read("PGSSLCERT", cert)?, &read("PGSSLKEY", key)?);
        load().inspect_err(|reason| tracing::warn!(%reason, "PGSSLCERT is ignored")).ok()
    }

    /// Verifies as on the other backends, and requires TLS.
    fn config_with(&mut self, mut options: TlsOptions) -> Result<ClientConfig, String> {
        if self.mode() == Mode::Disable {
            return Err("TLS options are set, but the URL has sslmode=disable".to_owned());
        }
        if self.requires_tls13 == Some(true) {
            return Err("TLS options cannot be combined with a minimum of TLSv1.3".to_owned());
        }
        if let Some(roots) = self.roots()? {
            options = options.ca_pem(roots);
        }
        if let Some((chain, key)) = self.identity()? {
            options = options.client_certificate_pem(chain, key);
        }
        if self.mode() == Mode::VerifyCa {
            options = options.skip_host_name();
        }
        self.raise(Mode::Require);
        options.client_config()
    }

    fn roots(&self) -> Result<Option<Vec<u8>>, String> {
        let path = self.root_cert.as_ref().filter(|path| *path != "system");
        path.map(|path| read("sslrootcert (or sslcert without sslkey)", path)).transpose()
    }

    fn identity(&self) -> Result<Option<Identity>, String> {
        match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => Ok(Some((read("sslcert", cert)?, read("sslkey", key)?))),
            (None, None) => Ok(None),
            _ => Err("sslcert and sslkey must be set together".to_owned()),
        }
    }
}

/// The path is omitted from errors, in case it is a key.
#[cfg(feature = "rustls")]
fn read(name: &str, path: &str) -> Result<Vec<u8>, String> {
    if is_pem(path) {
        return Ok(path.into());
    }
    std::fs::read(path).map_err(|error| format!("cannot read the file in {name}: {error}"))
}
