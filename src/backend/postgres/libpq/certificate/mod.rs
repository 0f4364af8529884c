//! Verifies the certificates that libpq accepts and rustls does not: X.509 v1, a CA certificate used by the server
//! itself, and a host name in the common name. The recipes in PostgreSQL's manual produce all three.
//!
//! [`Chain::verify`] follows the issuers from the server's certificate to a self-signed root. Each certificate must be
//! current, and each issuer must be a CA. A restriction that is not evaluated, such as an address block, fails the chain.
//! It must refuse every chain that OpenSSL refuses, and `tests/openssl.rs` compares the two. That rule does not cover
//! a chain that rustls accepts with `sslrootcert` or the system's roots, which never reaches this module.
//! Nor does it cover an invalid EC key of the server, which is left to the handshake: it verifies no signature.

mod names;

use rustls::{
    CertificateError, Error, RootCertStore,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
};
use rustls_pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use x509_cert::{
    Certificate, TbsCertificate, Version,
    der::{
        Any, AnyRef, Decode, Encode, Reader, SliceReader,
        asn1::{BitStringRef, UintRef},
        oid::{
            AssociatedOid, ObjectIdentifier,
            db::{
                rfc5280::ID_KP_SERVER_AUTH,
                rfc5912::{ID_RSASSA_PSS, RSA_ENCRYPTION},
            },
        },
    },
    ext::pkix::{
        AuthorityKeyIdentifier, BasicConstraints, CrlDistributionPoints, ExtendedKeyUsage,
        KeyUsage, NameConstraints, SubjectAltName, SubjectKeyIdentifier, name::GeneralName,
    },
    spki::AlgorithmIdentifierOwned,
};

use self::names::{has_name, has_valid_names, is_same_name, permits_subjects};

const MAX_INTERMEDIATES: u8 = 6;
const MIN_RSA_BYTES: usize = 2048 / 8;
const NS_CERT_TYPE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.16.840.1.113730.1.1");
/// IP address blocks, AS numbers and proxy certificates, which OpenSSL enforces even if they are not critical.
const UNEVALUATED: [ObjectIdentifier; 3] = [
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.7"),
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.8"),
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.14"),
];

/// A certificate with its original encoding, which encoding the fields again does not always reproduce.
struct Parsed<'a> {
    der: &'a [u8],
    /// The part of `der` that the issuer signed.
    message: &'a [u8],
    fields: Certificate,
}

impl<'a> Parsed<'a> {
    fn new(der: &'a [u8]) -> Option<Self> {
        let message =
            SliceReader::new(AnyRef::from_der(der).ok()?.value()).ok()?.tlv_bytes().ok()?;
        Some(Self { der, message, fields: Certificate::from_der(der).ok()? })
    }

    fn all(all: &'a [CertificateDer<'_>]) -> Vec<Self> {
        all.iter().filter_map(|der| Self::new(der)).collect()
    }

    fn tbs(&self) -> &TbsCertificate {
        self.fields.tbs_certificate()
    }
}

pub(super) struct Chain<'a> {
    pub(super) intermediates: &'a [CertificateDer<'a>],
    pub(super) roots: &'a [CertificateDer<'a>],
    pub(super) now: UnixTime,
    pub(super) algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
}

impl Chain<'_> {
    pub(super) fn verify(
        &self,
        leaf: &[u8],
        name: Option<&ServerName<'_>>,
    ) -> Result<(), CertificateError> {
        let leaf = Parsed::new(leaf).ok_or(CertificateError::BadEncoding)?;
        self.check_usable(leaf.tbs())?;
        if !is_server(leaf.tbs()) {
            return Err(CertificateError::InvalidPurpose);
        }
        if has_short_key(leaf.tbs()) {
            return Err(CertificateError::BadSignature);
        }
        self.check_issuers(&leaf, name)?;
        if name.is_some_and(|name| !has_name(leaf.tbs(), &name.to_str())) {
            return Err(CertificateError::NotValidForName);
        }
        Ok(())
    }

    fn check_issuers(
        &self,
        leaf: &Parsed<'_>,
        name: Option<&ServerName<'_>>,
    ) -> Result<(), CertificateError> {
        let (bundle, sent) = (Parsed::all(self.roots), Parsed::all(self.intermediates));
        let mut path = vec![leaf];
        let (mut subject, mut is_bundled) = (leaf, false);
        for depth in 0..=MAX_INTERMEDIATES {
            // OpenSSL prefers the bundle, never leaves it again, and tries only one issuer.
            let is_named = |it: &Parsed<'_>| names_issuer(subject.tbs(), it.tbs());
            is_bundled |= bundle.iter().any(is_named);
            let issuer = if is_bundled { &bundle } else { &sent }
                .iter()
                .find(|it| is_named(it) && self.check_current(it.tbs()).is_ok())
                .ok_or(CertificateError::UnknownIssuer)?;
            let tbs = issuer.tbs();
            // An intermediate in the bundle is no anchor, because the restrictions of its issuers apply too.
            let is_root = is_bundled && is_own_issuer(tbs);
            if is_named(subject) {
                let is_trusted = is_root && issuer.der == subject.der;
                return is_trusted.then_some(()).ok_or(CertificateError::UnknownIssuer);
            }
            // A v1 certificate cannot say that it is a CA, so it is one only as a root.
            let is_v1 = tbs.version() == Version::V1 && tbs.extensions().is_none();
            let may_issue = is_ca(tbs, depth) || (is_root && is_v1);
            if !(may_issue && self.has_issued(tbs, subject) && self.permits(issuer, &path, name)) {
                break;
            }
            if is_root {
                return Ok(());
            }
            path.push(issuer);
            subject = issuer;
        }
        Err(CertificateError::UnknownIssuer)
    }

    /// Whether `path`, which starts with the server, meets the name constraints of `issuer`.
    fn permits(
        &self,
        issuer: &Parsed<'_>,
        path: &[&Parsed<'_>],
        name: Option<&ServerName<'_>>,
    ) -> bool {
        let Ok(Some((_, constraints))) = issuer.tbs().get_extension::<NameConstraints>() else {
            return true;
        };
        let subjects: Vec<_> = path.iter().map(|it| it.tbs()).collect();
        let issuers: Vec<_> = subjects.iter().copied().skip(1).chain([issuer.tbs()]).collect();
        !repeats_issuer(&issuers)
            && permits_subjects(constraints, &subjects)
            && self.verify_with_rustls(issuer, path, name).is_ok()
    }

    /// `anchor` is the only root, so rustls cannot choose a path that avoids its name constraints.
    fn verify_with_rustls(
        &self,
        anchor: &Parsed<'_>,
        path: &[&Parsed<'_>],
        name: Option<&ServerName<'_>>,
    ) -> Result<(), Error> {
        let mut store = RootCertStore::empty();
        store.add(anchor.der.into())?;
        let path: Vec<_> = path.iter().map(|it| CertificateDer::from(it.der)).collect();
        let (leaf, intermediates) = path.split_first().ok_or(Error::NoCertificatesPresented)?;
        let leaf = leaf.try_into()?;
        verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &store,
            intermediates,
            self.now,
            self.algorithms,
        )?;
        // A wildcard in the common name escapes the constraints, so the host must be an alternative name.
        name.map_or(Ok(()), |name| verify_server_name(&leaf, name))
    }

    fn has_issued(&self, issuer: &TbsCertificate, subject: &Parsed<'_>) -> bool {
        let Parsed { message, fields: subject, .. } = subject;
        if issuer.subject() != subject.tbs_certificate().issuer()
            || self.check_usable(issuer).is_err()
            || subject.signature_algorithm() != subject.tbs_certificate().signature()
            || subject.signature().has_unused_bits()
        {
            return false;
        }
        self.algorithms.iter().any(|algorithm| {
            is_algorithm(subject.signature_algorithm(), &algorithm.signature_alg_id())
                && is_signature(issuer, *algorithm, message, subject.signature().raw_bytes())
        })
    }

    fn check_current(&self, tbs: &TbsCertificate) -> Result<(), CertificateError> {
        if self.now.as_secs() < tbs.validity().not_before.to_unix_duration().as_secs() {
            return Err(CertificateError::NotValidYet);
        }
        if self.now.as_secs() >= tbs.validity().not_after.to_unix_duration().as_secs() {
            return Err(CertificateError::Expired);
        }
        Ok(())
    }

    fn check_usable(&self, tbs: &TbsCertificate) -> Result<(), CertificateError> {
        self.check_current(tbs)?;
        if !is_well_formed(tbs) {
            return Err(CertificateError::BadEncoding);
        }
        let known = [
            BasicConstraints::OID,
            KeyUsage::OID,
            ExtendedKeyUsage::OID,
            SubjectAltName::OID,
            NameConstraints::OID,
        ];
        if tbs.extensions().into_iter().flatten().any(|extension| {
            UNEVALUATED.contains(&extension.extn_id)
                || (extension.critical && !known.contains(&extension.extn_id))
        }) {
            return Err(CertificateError::UnhandledCriticalExtension);
        }
        let is_for_servers = tbs
            .get_extension::<ExtendedKeyUsage>()
            .is_ok_and(|usage| usage.is_none_or(|(_, usage)| usage.0.contains(&ID_KP_SERVER_AUTH)));
        is_for_servers.then_some(()).ok_or(CertificateError::InvalidPurpose)
    }
}

/// Whether two issuers share a subject and a key. rustls can then skip certificates, whose names escape its checks.
fn repeats_issuer(issuers: &[&TbsCertificate]) -> bool {
    issuers.iter().enumerate().any(|(at, issuer)| {
        issuers.iter().take(at).any(|it| {
            it.subject() == issuer.subject()
                && it.subject_public_key_info() == issuer.subject_public_key_info()
        })
    })
}

/// Whether the names are valid, and each extension that OpenSSL decodes is valid and occurs at most once.
fn is_well_formed(tbs: &TbsCertificate) -> bool {
    let mut types = tbs.extensions().into_iter().flatten().filter(|it| it.extn_id == NS_CERT_TYPE);
    tbs.get_extension::<BasicConstraints>().is_ok()
        && has_valid_names(tbs)
        && tbs.get_extension::<SubjectKeyIdentifier>().is_ok()
        && tbs.get_extension::<NameConstraints>().is_ok()
        && tbs.get_extension::<CrlDistributionPoints>().is_ok_and(|points| {
            let mut points = points.iter().flat_map(|(_, points)| &points.0);
            points.all(|it| it.distribution_point.is_some() || it.crl_issuer.is_some())
        })
        && types.next().is_none_or(|it| BitStringRef::from_der(it.extn_value.as_bytes()).is_ok())
        && types.next().is_none()
}

/// Whether the extensions allow the key to authenticate a TLS server.
fn is_server(tbs: &TbsCertificate) -> bool {
    let allows_tls = |(_, usage): (bool, KeyUsage)| {
        usage.digital_signature() || usage.key_encipherment() || usage.key_agreement()
    };
    let has_server_bit = |der: &[u8]| {
        BitStringRef::from_der(der).is_ok_and(|types| types.bits().nth(1) == Some(true))
    };
    let mut types = tbs.extensions().into_iter().flatten().filter(|it| it.extn_id == NS_CERT_TYPE);
    tbs.get_extension::<KeyUsage>().is_ok_and(|usage| usage.is_none_or(allows_tls))
        && types.all(|it| has_server_bit(it.extn_value.as_bytes()))
}

/// Only the server's key needs this check, because ring refuses a short key when it verifies an issuer's signature.
fn has_short_key(tbs: &TbsCertificate) -> bool {
    let key = tbs.subject_public_key_info();
    [RSA_ENCRYPTION, ID_RSASSA_PSS].contains(&key.algorithm.oid)
        && !Vec::<UintRef<'_>>::from_der(key.subject_public_key.raw_bytes()).is_ok_and(
            |it| matches!(it[..], [modulus, _] if modulus.as_bytes().len() >= MIN_RSA_BYTES),
        )
}

pub(super) fn is_self_signed(certificate: &[u8]) -> bool {
    Certificate::from_der(certificate).is_ok_and(|it| is_own_issuer(it.tbs_certificate()))
}

/// As in OpenSSL, a root's own signature is not verified. Older roots use SHA-1, which ring does not offer here.
fn is_own_issuer(tbs: &TbsCertificate) -> bool {
    tbs.issuer() == tbs.subject() && names_issuer(tbs, tbs)
}

/// Whether `issuer` has the name, key type and identifiers that `subject` specifies.
fn names_issuer(subject: &TbsCertificate, issuer: &TbsCertificate) -> bool {
    let is_identified = |(_, authority): (bool, AuthorityKeyIdentifier)| {
        let keys = authority
            .key_identifier
            .zip(issuer.get_extension::<SubjectKeyIdentifier>().ok().flatten());
        let mut names = authority.authority_cert_issuer.iter().flatten();
        keys.is_none_or(|(named, (_, own))| named == own.0)
            && authority.authority_cert_serial_number.is_none_or(|it| it == *issuer.serial_number())
            && names
                .all(|it| !matches!(it, GeneralName::DirectoryName(name) if !is_same_name(name, issuer.issuer())))
    };
    is_same_name(subject.issuer(), issuer.subject())
        && can_sign(issuer.subject_public_key_info().algorithm.oid, subject.signature().oid)
        && subject
            .get_extension::<AuthorityKeyIdentifier>()
            .is_ok_and(|it| it.is_none_or(is_identified))
}

fn can_sign(key: ObjectIdentifier, signature: ObjectIdentifier) -> bool {
    // A key type and its signature algorithms share the first four arcs. An RSA-PSS key has only one algorithm.
    key == signature || (key != ID_RSASSA_PSS && key.arcs().take(4).eq(signature.arcs().take(4)))
}

/// Whether the certificate may issue a chain with `depth` intermediates below it.
fn is_ca(tbs: &TbsCertificate, depth: u8) -> bool {
    let Ok(Some((_, constraints))) = tbs.get_extension::<BasicConstraints>() else { return false };
    constraints.ca
        && constraints.path_len_constraint.is_none_or(|max| depth <= max)
        && tbs
            .get_extension::<KeyUsage>()
            .is_ok_and(|usage| usage.is_none_or(|(_, it)| it.key_cert_sign()))
}

/// Returns the certificate's `SubjectPublicKeyInfo` in DER format.
pub(super) fn public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    Certificate::from_der(certificate)
        .ok()?
        .tbs_certificate()
        .subject_public_key_info()
        .to_der()
        .ok()
}

/// Whether the certificate's key made this signature.
pub(super) fn has_signed(
    certificate: &[u8],
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    Certificate::from_der(certificate)
        .is_ok_and(|signer| is_signature(signer.tbs_certificate(), algorithm, message, signature))
}

fn is_signature(
    signer: &TbsCertificate,
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.subject_public_key_info();
    is_algorithm(&key.algorithm, &algorithm.public_key_alg_id())
        && algorithm
            .verify_signature(key.subject_public_key.raw_bytes(), message, signature)
            .is_ok()
}

/// rustls identifies an algorithm by the contents of its DER sequence.
fn is_algorithm(identifier: &AlgorithmIdentifierOwned, contents: &[u8]) -> bool {
    Any::encode_from(identifier).is_ok_and(|sequence| sequence.value() == contents)
}

#[cfg(test)]
mod tests;
