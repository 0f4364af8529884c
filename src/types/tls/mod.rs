//! TLS options, and the rustls configuration that they describe.

pub(crate) mod files;

use std::{fmt, path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms},
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};

use self::files::{LiveConfig, Pem, Pems, Source};

/// TLS settings for [`LockerBuilder::tls`](crate::LockerBuilder::tls).
///
/// By default, servers are verified against the system's root certificates and no client certificate is sent.
///
/// Connections use the default rustls `CryptoProvider` if the application has installed one, and ring otherwise. For
/// post-quantum key exchange, which ring lacks, install another provider before you connect.
///
/// # Renewed certificates
///
/// The client rereads the files of [`ca_file`](Self::ca_file) and
/// [`client_certificate_files`](Self::client_certificate_files) every few seconds, and uses their new contents
/// for new connections. If a file is missing or invalid, or a certificate does not match its key, the client logs
/// one warning and keeps the previous contents of all files. Pipes and the system's root certificates are read once.
///
/// # Examples
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use quorumlock::{Locker, TlsOptions};
///
/// let tls = TlsOptions::new().ca_file("ca.pem").client_certificate_files("client.pem", "client.key");
/// let locker = Locker::builder().urls("rediss://redis.internal").tls(tls).connect().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
#[must_use]
pub struct TlsOptions {
    pub(crate) ca_bundles: Vec<Source>,
    /// The client's certificate chain and private key.
    pub(crate) identity: Option<[Source; 2]>,
    pub(crate) skips_verification: bool,
    skips_host_name: bool,
}

impl TlsOptions {
    /// Returns the default settings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts the certificates in this PEM bundle instead of the system's. Repeated calls add further bundles.
    pub fn ca_pem(mut self, bundle: impl Into<Vec<u8>>) -> Self {
        self.ca_bundles.push(Source::Text(bundle.into()));
        self
    }

    /// Like [`ca_pem`](Self::ca_pem), but reads the bundle from a file, and [follows its replacement](Self#renewed-certificates).
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_bundles.push(Source::File { label: "ca_file", path: path.into() });
        self
    }

    /// Sets the certificate chain and unencrypted private key for mutual TLS, both in PEM format.
    pub fn client_certificate_pem(
        mut self,
        chain: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        self.identity = Some([Source::Text(chain.into()), Source::Text(key.into())]);
        self
    }

    /// Like [`client_certificate_pem`](Self::client_certificate_pem), but reads the chain and the key from files, and
    /// [follows their replacement](Self#renewed-certificates).
    pub fn client_certificate_files(
        mut self,
        chain: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.identity = Some([
            Source::File { label: "the client certificate's path", path: chain.into() },
            Source::File { label: "the client key's path", path: key.into() },
        ]);
        self
    }

    /// Accepts any server certificate.
    ///
    /// An attacker on the network can then impersonate the server, read the password and grant a lock twice.
    /// Prefer [`ca_pem`](Self::ca_pem).
    pub fn danger_skip_verification(mut self) -> Self {
        self.skips_verification = true;
        self
    }

    /// Verifies only the issuer. Has no effect with the system's roots, which issue certificates to the public.
    #[cfg(feature = "postgres")]
    pub(crate) fn skip_host_name(mut self) -> Self {
        self.skips_host_name = !self.ca_bundles.is_empty();
        self
    }

    /// Reads and validates the certificates. `adapt` adds a backend's settings to each configuration.
    pub(crate) fn start(
        self,
        adapt: impl Fn(&mut ClientConfig) + Send + 'static,
    ) -> Result<LiveConfig, String> {
        let pems = Pems {
            roots: self.ca_bundles.iter().map(Source::read).collect::<Result<_, _>>()?,
            identity: self.identity.as_ref().map(read_identity).transpose()?,
        };
        let uses_system = pems.roots.is_empty() && !self.skips_verification;
        let system = if uses_system { system_roots() } else { RootCertStore::empty() };

        LiveConfig::start(pems, move |pems| {
            let mut config = self.client_config(pems, &system)?;
            adapt(&mut config);
            Ok(config)
        })
    }

    /// Errors omit the PEM parser's messages, which can quote the private key.
    fn client_config(&self, pems: &Pems, system: &RootCertStore) -> Result<ClientConfig, String> {
        let provider = provider();
        let algorithms = provider.signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;

        let builder = if self.skips_verification || self.skips_host_name {
            let roots = if self.skips_verification { None } else { Some(roots(pems, system)?) };
            builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyHost { algorithms, roots }))
        } else {
            builder.with_root_certificates(roots(pems, system)?)
        };

        let Some([chain, key]) = &pems.identity else { return Ok(builder.with_no_client_auth()) };
        let key = PrivateKeyDer::from_pem_slice(&key.text)
            .map_err(|_| "the client key is not an unencrypted private key in PEM format")?;
        builder
            .with_client_auth_cert(certificates(&chain.text, "client certificate")?, key)
            .map_err(|error| unusable_client_certificate(&error.to_string()))
    }
}

fn unusable_client_certificate(cause: &str) -> String {
    if cause.contains("UnsupportedCertVersion") {
        return "the client certificate is X.509 version 1; reissue it as version 3, with an extension \
                such as extendedKeyUsage=clientAuth"
            .to_owned();
    }
    format!("cannot use the client certificate with this key: {cause}")
}

pub(crate) fn read_identity([chain, key]: &[Source; 2]) -> Result<[Pem; 2], String> {
    Ok([chain.read()?, key.read()?])
}

pub(crate) fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

fn roots(pems: &Pems, system: &RootCertStore) -> Result<RootCertStore, String> {
    let mut roots = system.clone();
    for bundle in &pems.roots {
        for certificate in certificates(&bundle.text, "CA bundle")? {
            roots.add(certificate).map_err(|error| format!("cannot use the CA bundle: {error}"))?;
        }
    }
    if roots.is_empty() {
        return Err("no system root certificates found; install them or set a CA bundle".into());
    }
    Ok(roots)
}

/// Returns the provider that the application has installed, or else ring.
///
/// `ClientConfig::builder` would panic if the application enables a second provider without installing one.
#[allow(
    deprecated,
    reason = "rustls 0.23.48 deprecates ring only because it has no post-quantum algorithms"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    match CryptoProvider::get_default() {
        Some(installed) => Arc::clone(installed),
        None => Arc::new(crypto::ring::default_provider()),
    }
}

pub(crate) fn certificates(pem: &[u8], name: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Option<Vec<CertificateDer<'static>>> =
        CertificateDer::pem_slice_iter(pem).map(Result::ok).collect();
    all.filter(|all| !all.is_empty())
        .ok_or_else(|| format!("the {name} does not contain certificates in PEM format"))
}

impl fmt::Debug for TlsOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsOptions")
            .field("skips_verification", &self.skips_verification)
            .finish_non_exhaustive()
    }
}

/// Accepts a certificate for any host name, but still checks the handshake signatures.
#[derive(Debug)]
struct AnyHost {
    algorithms: WebPkiSupportedAlgorithms,
    /// `None` accepts any issuer too.
    roots: Option<RootCertStore>,
}

impl ServerCertVerifier for AnyHost {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            verify_server_cert_signed_by_trust_anchor(
                &certificate.try_into()?,
                roots,
                chain,
                now,
                self.algorithms.all,
            )?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
