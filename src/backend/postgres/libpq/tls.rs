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
    crate::types::tls::{
        TlsOptions, certificates,
        files::{LiveConfig, Pem, Pems, Source},
        read_identity, system_roots,
    },
    rustls::{ClientConfig, RootCertStore},
};

use super::RootSource;

#[cfg(feature = "rustls")]
const INHERITED_ROOTS: &str = " (the roots are from PGSSLROOTCERT or ~/.postgresql/root.crt, which sslmode=no-verify ignores)";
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
    /// Like `Require`, but ignores the root certificates of the environment.
    NoVerify,
    VerifyCa,
    VerifyFull,
}

impl Mode {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        match text {
            "disable" => Ok(Self::Disable),
            "allow" | "prefer" => Ok(Self::Prefer),
            "require" => Ok(Self::Require),
            "no-verify" => Ok(Self::NoVerify),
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
    pub(super) fn require_at_least(&mut self, floor: Mode) {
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
        let variables: Variables<'_> = if self.is_local { &|_| None } else { variables };

        self.inherit_protocol(variables)?;
        self.inherit_identity(variables);
        // Prisma names the root certificate `sslcert`.
        if self.key.is_none() && self.root_cert.is_none() {
            self.root_cert = self.cert.take();
        }
        self.inherit_roots(variables);
        Ok(self)
    }

    /// Fills in the mode and the minimum TLS version.
    fn inherit_protocol(&mut self, variables: Variables<'_>) -> Result<(), String> {
        if self.mode.is_none() {
            if let Some(mode) = variables("PGSSLMODE") {
                self.require_at_least(
                    Mode::parse(&mode).map_err(|reason| format!("PGSSLMODE: {reason}"))?,
                );
            } else if variables("PGREQUIRESSL").as_deref() == Some("1") {
                self.require_at_least(Mode::Require);
            }
        }

        if let (None, Some(version)) = (self.requires_tls13, variables(MIN_VERSION)) {
            let invalid = || format!("{MIN_VERSION} must be TLSv1, TLSv1.1, TLSv1.2 or TLSv1.3");
            self.requires_tls13 = Some(is_tls13(&version).ok_or_else(invalid)?);
        }
        Ok(())
    }

    /// Fills in the client certificate and its key.
    fn inherit_identity(&mut self, variables: Variables<'_>) {
        let is_disabled = variables("PGSSLCERTMODE").as_deref() == Some("disable");
        let cert = variables("PGSSLCERT").filter(|cert| exists(cert) && !is_disabled);
        let key = variables("PGSSLKEY").or_else(|| in_home(variables, "postgresql.key"));

        match (&self.cert, &self.key) {
            (None, None) => self.inherited_identity = cert.zip(key),
            (None, Some(_)) => self.cert = cert,
            (Some(_), None) => self.key = key,
            (Some(_), Some(_)) => {}
        }
    }

    /// Fills in the root certificates, and detects revocation lists.
    fn inherit_roots(&mut self, variables: Variables<'_>) {
        let inherited = variables("PGSSLROOTCERT").filter(|_| self.mode() != Mode::NoVerify);
        self.default_root_cert = in_home(variables, "root.crt");
        if self.root_cert.is_some() || inherited.as_deref() == Some("system") {
            self.require_at_least(Mode::VerifyCa);
        }

        if self.root_cert.is_none() {
            self.root_source = RootSource::Variable;
            self.root_cert = match self.mode() {
                // `prefer` would fall back to plaintext if verification failed.
                Mode::Disable | Mode::Prefer | Mode::NoVerify => None,
                // As in libpq, `require` verifies if the file exists, and then trusts no other root.
                Mode::Require => {
                    inherited.or(self.default_root_cert.clone()).filter(|path| exists(path))
                }
                Mode::VerifyCa | Mode::VerifyFull => inherited,
            };
        }

        let lists =
            [variables("PGSSLCRL"), variables("PGSSLCRLDIR"), in_home(variables, "root.crl")];
        self.has_crl = lists.iter().flatten().any(|path| exists(path));
    }
}

/// Returns the path of a file in `~/.postgresql`, if it exists.
fn in_home(variables: Variables<'_>, name: &str) -> Option<String> {
    let path = format!("{}/.postgresql/{name}", variables("HOME")?);
    exists(&path).then_some(path)
}

fn exists(path: &str) -> bool {
    is_pem(path) || Path::new(path).exists()
}

/// sqlx accepts the contents of a file in place of its path. A bundle can start with comments.
fn is_pem(value: &str) -> bool {
    value.contains("-----BEGIN")
}

pub(crate) struct Tls {
    pub(crate) mode: SslMode,
    #[cfg(feature = "rustls")]
    config: LiveConfig,
}

impl Tls {
    #[cfg(not(feature = "rustls"))]
    #[expect(clippy::unused_self, reason = "same signature as with the feature")]
    pub(crate) fn handshake(&self) -> Handshake {
        Handshake
    }

    #[cfg(feature = "rustls")]
    pub(crate) fn handshake(&self) -> Handshake {
        Handshake::new(ClientConfig::clone(&self.config.current()))
    }

    #[cfg(not(feature = "rustls"))]
    pub(crate) fn new(params: SslParams, variables: Variables<'_>) -> Result<Self, String> {
        let has_files = params.cert.is_some() || params.key.is_some();
        match params.with_variables(variables)?.mode() {
            Mode::Disable => Ok(Self { mode: SslMode::Disable }),
            // The handshake then fails if the server offers TLS, before any password is sent.
            Mode::Prefer if !has_files => Ok(Self { mode: SslMode::Prefer }),
            Mode::Prefer | Mode::Require | Mode::NoVerify | Mode::VerifyCa | Mode::VerifyFull => {
                Err("TLS for PostgreSQL, which the connection string or a PGSSL* variable \
                    selects, requires the `rustls` feature"
                    .to_owned())
            }
        }
    }

    /// Builds the TLS configuration from the connection string's `params`, combined with the application's
    /// `options` if there are any, and with the environment `variables` otherwise.
    #[cfg(feature = "rustls")]
    pub(crate) fn new(
        mut params: SslParams,
        variables: Variables<'_>,
        options: Option<TlsOptions>,
    ) -> Result<Self, String> {
        let config = if let Some(options) = options {
            // A minimum of TLS 1.2 or lower needs no warning, because rustls supports nothing older.
            let allows_tls12 = |version: &str| is_tls13(version) == Some(false);
            if variables(MIN_VERSION).is_some_and(|version| !allows_tls12(&version)) {
                tracing::warn!("{MIN_VERSION} is ignored, because TLS options are set");
            }
            params.config_with(options)?
        } else {
            params = params.with_variables(variables)?;
            let is_inherited =
                params.root_source != RootSource::Parameter && params.root_cert.is_some();
            let source = if is_inherited { INHERITED_ROOTS } else { "" };
            params.config().map_err(|error| format!("{error}{source}"))?
        };

        // tokio-postgres only decides whether to use TLS. Certificates are verified through `config`.
        let mode = match params.mode() {
            Mode::Disable => SslMode::Disable,
            Mode::Prefer => SslMode::Prefer,
            Mode::Require | Mode::NoVerify | Mode::VerifyCa | Mode::VerifyFull => SslMode::Require,
        };
        Ok(Self { mode, config })
    }
}

#[cfg(feature = "rustls")]
impl SslParams {
    /// Verifies by the rules of libpq.
    fn config(&self) -> Result<LiveConfig, String> {
        let mode = self.mode();
        if mode == Mode::Disable {
            return LiveConfig::start(Pems::default(), |pems| {
                verifier::client_config(None, pems, false)
            });
        }

        let trust = self.trust(mode);
        let roots = match self.roots() {
            Some(roots) => Some(roots.read()?),
            None if trust.is_some() => self.default_roots(),
            None => None,
        };
        let identity = match self.identity()? {
            Some(identity) => Some(read_identity(&identity)?),
            None => self.inherited_key(),
        };

        let requires_tls13 = self.requires_tls13 == Some(true);
        let adapt = self.adapter();
        LiveConfig::start(Pems { roots: Vec::from_iter(roots), identity }, move |pems| {
            let mut config = verifier::client_config(trust.as_ref(), pems, requires_tls13)?;
            adapt(&mut config);
            Ok(config)
        })
    }

    fn adapter(&self) -> impl Fn(&mut ClientConfig) + use<> {
        let omits_server_name = self.omits_server_name;
        move |config| {
            // Required by `sslnegotiation=direct`.
            config.alpn_protocols = vec![b"postgresql".to_vec()];
            config.enable_sni = !omits_server_name;
        }
    }

    /// Returns how the server's certificate is verified, or `None` if any certificate is accepted.
    fn trust(&self, mode: Mode) -> Option<Trust> {
        let (system, source) = match self.roots() {
            Some(_) => (RootCertStore::empty(), self.root_source),
            None if mode < Mode::VerifyCa => return None,
            None => (system_roots(), RootSource::Default),
        };

        // `require` promises no verification, so an unchecked revocation list does not fail it.
        let has_crl = self.has_crl && mode >= Mode::VerifyCa;
        Some(Trust { system, checks_name: mode == Mode::VerifyFull, source, has_crl })
    }

    /// Reads `~/.postgresql/root.crt`, unless it is invalid or other roots are selected.
    fn default_roots(&self) -> Option<Pem> {
        if self.root_cert.is_some() {
            return None;
        }
        let roots =
            source("~/.postgresql/root.crt", self.default_root_cert.as_ref()?).read().ok()?;
        certificates(&roots.text, "CA bundle").is_ok().then_some(roots)
    }

    /// The variables may be meant for another program, and the server may not need a certificate.
    fn inherited_key(&self) -> Option<[Pem; 2]> {
        let (cert, key) = self.inherited_identity.as_ref()?;
        let identity = read_identity(&[source("PGSSLCERT", cert), source("PGSSLKEY", key)]);
        let checked = identity.and_then(|[chain, key]| {
            verifier::certified_key(&chain.text, &key.text)?;
            Ok([chain, key])
        });
        checked.inspect_err(|reason| tracing::warn!(%reason, "PGSSLCERT is ignored")).ok()
    }

    /// Verifies as on the other backends, and requires TLS.
    fn config_with(&mut self, mut options: TlsOptions) -> Result<LiveConfig, String> {
        if self.mode() == Mode::Disable {
            return Err("TLS options are set, but the URL has sslmode=disable".to_owned());
        }
        if self.requires_tls13 == Some(true) {
            return Err("TLS options cannot be combined with a minimum of TLSv1.3".to_owned());
        }

        options.ca_bundles.extend(self.roots());
        options.identity = self.identity()?.or(options.identity);
        if self.mode() == Mode::VerifyCa {
            options = options.skip_host_name();
        }
        self.require_at_least(Mode::Require);
        options.start(self.adapter())
    }

    fn roots(&self) -> Option<Source> {
        let path = self.root_cert.as_ref().filter(|path| *path != "system")?;
        let label = if self.root_source == RootSource::Parameter {
            "sslrootcert (or sslcert without sslkey)"
        } else {
            "PGSSLROOTCERT or ~/.postgresql/root.crt"
        };
        Some(source(label, path))
    }

    fn identity(&self) -> Result<Option<[Source; 2]>, String> {
        match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => Ok(Some([source("sslcert", cert), source("sslkey", key)])),
            (None, None) => Ok(None),
            _ => Err("sslcert and sslkey must be set together".to_owned()),
        }
    }
}

#[cfg(feature = "rustls")]
fn source(label: &'static str, value: &str) -> Source {
    if is_pem(value) {
        Source::Text(value.into())
    } else {
        Source::File { label, path: value.into() }
    }
}
