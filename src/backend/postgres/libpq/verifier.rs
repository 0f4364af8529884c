//! Configures rustls to accept the servers that libpq accepts.
//!
//! rustls checks each certificate first. If it refuses one, the rules in [`certificate`] apply, but
//! never with the system's roots. They also apply to all roots from the environment, which were chosen for libpq.
//! Handshake signatures are always verified, because channel binding depends on them.

use std::sync::Arc;

use rustls::{
    CertificateError, ClientConfig, DEFAULT_VERSIONS, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    sign::{CertifiedKey, SingleCertAndKey},
    version::TLS13,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject};

use super::{
    RootSource,
    certificate::{self, Chain},
};
use crate::types::tls::{certificates, files::Pems, provider};

const UNCHECKED_CRL: &str = "cannot check the certificate revocation list in PGSSLCRL, PGSSLCRLDIR or \
    ~/.postgresql/root.crl; to connect without that check, remove the list from this program's environment";

/// How a server's certificate is verified against the user's bundle.
pub(super) struct Trust {
    /// Empty unless the system's roots apply too.
    pub(super) system: RootCertStore,
    /// Whether a certificate from the bundle must match the host name. One from the system's roots always must.
    pub(super) checks_name: bool,
    pub(crate) source: RootSource,
    /// Whether libpq would check a revocation list. Only `sslrootcert` and the system's roots then apply, by the rules
    /// of rustls.
    pub(super) has_crl: bool,
}

/// Without `trust`, any certificate is accepted.
pub(super) fn client_config(
    trust: Option<&Trust>,
    pems: &Pems,
    requires_tls13: bool,
) -> Result<ClientConfig, String> {
    let verifier = verifier(trust, pems.roots.first().map(|bundle| &*bundle.text))?;
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&if requires_tls13 {
            vec![&TLS13]
        } else {
            DEFAULT_VERSIONS.to_vec()
        })
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some([chain, key]) = &pems.identity else { return Ok(builder.with_no_client_auth()) };
    let identity = certified_key(&chain.text, &key.text)?;
    Ok(builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))))
}

pub(super) fn verifier(
    trust: Option<&Trust>,
    bundle: Option<&[u8]>,
) -> Result<impl ServerCertVerifier + use<>, String> {
    Ok(Verifier {
        algorithms: provider().signature_verification_algorithms,
        roots: trust.map(|trust| Roots::load(trust, bundle)).transpose()?,
    })
}

/// Loads a certificate chain and its key, both in PEM format.
pub(super) fn certified_key(chain: &[u8], key: &[u8]) -> Result<CertifiedKey, String> {
    // The PEM parser's messages can quote the key.
    let key = PrivateKeyDer::from_pem_slice(key)
        .ok()
        .and_then(|key| provider().key_provider.load_private_key(key).ok())
        .ok_or("the client key is not a supported, unencrypted private key in PEM format")?;
    let chain = certificates(chain, "client certificate")?;

    // `with_client_auth_cert` makes this check too, but refuses X.509 v1.
    let certified = chain.first().and_then(|leaf| certificate::public_key(leaf));
    if certified.zip(key.public_key()).is_some_and(|(certified, own)| *certified != *own) {
        return Err("cannot use the client certificate with this key: they do not match".to_owned());
    }
    Ok(CertifiedKey::new(chain, key))
}

#[derive(Debug)]
struct Roots {
    system: RootCertStore,
    private: RootCertStore,
    /// The certificates in `private`, and any intermediates.
    bundle: Vec<CertificateDer<'static>>,
    checks_name: bool,
    is_inherited: bool,
    has_crl: bool,
}

impl Roots {
    fn load(trust: &Trust, bundle: Option<&[u8]>) -> Result<Self, String> {
        let Trust { ref system, checks_name, source, has_crl } = *trust;
        let is_inherited = source != RootSource::Parameter;
        let bundle = match bundle {
            Some(pem) => certificates(pem, "CA bundle")?,
            None => Vec::new(),
        };

        let mut private = RootCertStore::empty();
        let anchors = bundle.iter().filter(|it| !is_inherited || certificate::is_self_signed(it));
        private.add_parsable_certificates(anchors.cloned());

        if system.is_empty() && private.is_empty() {
            return Err("no usable root certificates found; set sslrootcert to a CA bundle".into());
        }
        Ok(Self { system: system.clone(), private, bundle, checks_name, is_inherited, has_crl })
    }
}

#[derive(Debug)]
struct Verifier {
    algorithms: WebPkiSupportedAlgorithms,
    roots: Option<Roots>,
}

impl ServerCertVerifier for Verifier {
    /// Accepts a certificate that chains to the system's roots, or to the user's PEM bundle. If no roots are
    /// configured, accepts any certificate.
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let algorithms = self.algorithms.all;
        let strictly = |store: &RootCertStore, chain: &[CertificateDer<'_>], checks_name: bool| {
            let leaf = leaf.try_into()?;
            verify_server_cert_signed_by_trust_anchor(&leaf, store, chain, now, algorithms)?;
            if checks_name { verify_server_name(&leaf, name) } else { Ok(()) }
        };

        // 1. The system's roots, by the rules of rustls. The host name must always match.
        match strictly(&roots.system, intermediates, true) {
            Ok(()) => return Ok(ServerCertVerified::assertion()),
            Err(error) if roots.bundle.is_empty() => return Err(error),
            Err(_) => {}
        }

        // 2. The bundle, whose roots are in `roots.private`, by the rules of rustls. If the bundle was
        // inherited from the environment, step 3 decides even after a success here.
        let issuers = [intermediates, &roots.bundle].concat();
        let strict = strictly(&roots.private, &issuers, roots.checks_name);
        if strict.is_ok() && !roots.is_inherited {
            return Ok(ServerCertVerified::assertion());
        }

        // 3. The bundle, by the rules of libpq.
        let chain = Chain { intermediates, roots: &roots.bundle, now, algorithms };
        if let Err(error) = chain.verify(leaf, roots.checks_name.then_some(name)) {
            // rustls has the more detailed errors, unless it accepted the certificate or refused its
            // format (`Other`).
            return Err(match strict {
                Ok(()) | Err(Error::InvalidCertificate(CertificateError::Other(_))) => error.into(),
                Err(detailed) => detailed,
            });
        }
        // libpq would now check the revocation list. This client cannot, so it accepts nothing by
        // the rules of libpq. The rules of rustls in steps 1 and 2 ignore that list.
        if roots.has_crl {
            return Err(Error::General(UNCHECKED_CRL.to_owned()));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, leaf, signed, &self.algorithms).or_else(|error| {
            let mapping = self.algorithms.mapping.iter();
            let mut algorithms =
                mapping.filter(|(scheme, _)| *scheme == signed.scheme).flat_map(|(_, all)| *all);
            let is_valid = algorithms.any(|algorithm| {
                certificate::has_signed(leaf, *algorithm, message, signed.signature())
            });
            is_valid.then(HandshakeSignatureValid::assertion).ok_or(error)
        })
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, leaf, signed, &self.algorithms).or_else(|error| {
            let key = certificate::public_key(leaf).ok_or(error)?.into();
            crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
        })
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
