//! Verifies the certificates that libpq accepts and rustls does not: X.509 v1, a CA certificate used by the server
//! itself, and a host name in the common name. The recipes in PostgreSQL's manual produce all three.
//!
//! [`Chain::verify`] follows the issuers from the server's certificate to a self-signed root. Each certificate must be
//! current, and each issuer must be a CA. A restriction that is not evaluated, such as a name constraint, fails the chain.
//! It must refuse every chain that OpenSSL refuses, and `tests/openssl.rs` compares the two.

use std::net::IpAddr;

use fred::rustls::CertificateError;
use rustls_pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use x509_cert::{
    Certificate, TbsCertificate, Version,
    der::{
        Any, Decode, Encode,
        asn1::BitStringRef,
        oid::{
            AssociatedOid, ObjectIdentifier,
            db::{rfc3280::EMAIL_ADDRESS, rfc4519::CN, rfc5280::ID_KP_SERVER_AUTH},
        },
    },
    ext::pkix::{
        AuthorityKeyIdentifier, BasicConstraints, CrlDistributionPoints, ExtendedKeyUsage,
        KeyUsage, NameConstraints, SubjectAltName, SubjectKeyIdentifier, name::GeneralName,
    },
    name::Name,
    spki::AlgorithmIdentifierOwned,
};

const MAX_INTERMEDIATES: u8 = 6;
const NS_CERT_TYPE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.16.840.1.113730.1.1");
/// IP address blocks, AS numbers and proxy certificates, which OpenSSL enforces even if they are not critical.
const UNEVALUATED: [ObjectIdentifier; 3] = [
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.7"),
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.8"),
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.14"),
];

pub(super) struct Chain<'a> {
    pub(super) intermediates: &'a [CertificateDer<'a>],
    pub(super) roots: &'a [CertificateDer<'a>],
    /// Whether rustls has already verified the name constraints, up to a self-signed root.
    pub(super) meets_name_constraints: bool,
    pub(crate) now: UnixTime,
    pub(super) algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
}

impl Chain<'_> {
    pub(super) fn verify(
        &self,
        leaf: &[u8],
        name: Option<&ServerName<'_>>,
    ) -> Result<(), CertificateError> {
        let leaf = Certificate::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;
        self.check_usable(&leaf.tbs_certificate)?;
        if !is_server(&leaf.tbs_certificate) {
            return Err(CertificateError::InvalidPurpose);
        }
        self.check_issuers(&leaf)?;
        if name.is_some_and(|name| !has_name(&leaf.tbs_certificate, &name.to_str())) {
            return Err(CertificateError::NotValidForName);
        }
        Ok(())
    }

    fn check_issuers(&self, leaf: &Certificate) -> Result<(), CertificateError> {
        let parse = |all: &[CertificateDer<'_>]| -> Vec<_> {
            all.iter().filter_map(|der| Certificate::from_der(der).ok()).collect()
        };
        let (bundle, sent) = (parse(self.roots), parse(self.intermediates));
        let mut path = vec![&leaf.tbs_certificate];
        let (mut subject, mut is_bundled, mut has_detour) = (leaf, false, false);
        for depth in 0..=MAX_INTERMEDIATES {
            // OpenSSL prefers the bundle, never leaves it again, and tries only one issuer.
            let is_named =
                |it: &Certificate| names_issuer(&subject.tbs_certificate, &it.tbs_certificate);
            is_bundled |= bundle.iter().any(is_named);
            let issuer = if is_bundled { &bundle } else { &sent }
                .iter()
                .find(|it| is_named(it) && self.check_current(&it.tbs_certificate).is_ok())
                .ok_or(CertificateError::UnknownIssuer)?;
            let tbs = &issuer.tbs_certificate;
            // An intermediate in the bundle is no anchor, because the restrictions of its issuers apply too.
            let is_root = is_bundled && is_own_issuer(tbs);
            if is_named(subject) {
                let is_trusted = is_root && issuer == subject;
                return is_trusted.then_some(()).ok_or(CertificateError::UnknownIssuer);
            }
            // rustls may have verified another path, which avoids these name constraints.
            has_detour |= bundle.iter().chain(&sent).any(|it| is_detour(&it.tbs_certificate, tbs));
            if has_detour && name_constraints(tbs).is_some() {
                break;
            }
            // A v1 certificate cannot say that it is a CA, so it is one only as a root.
            let is_v1 = tbs.version == Version::V1 && tbs.extensions.is_none();
            let may_issue = is_ca(tbs, depth) || (is_root && is_v1);
            if !(may_issue && self.has_issued(tbs, subject) && permits_subjects(tbs, &path)) {
                break;
            }
            if is_root {
                return Ok(());
            }
            path.push(tbs);
            subject = issuer;
        }
        Err(CertificateError::UnknownIssuer)
    }

    fn has_issued(&self, issuer: &TbsCertificate, subject: &Certificate) -> bool {
        if issuer.subject != subject.tbs_certificate.issuer
            || self.check_usable(issuer).is_err()
            || subject.signature_algorithm != subject.tbs_certificate.signature
            || subject.signature.has_unused_bits()
        {
            return false;
        }
        let Ok(message) = subject.tbs_certificate.to_der() else { return false };
        self.algorithms.iter().any(|algorithm| {
            is_algorithm(&subject.signature_algorithm, &algorithm.signature_alg_id())
                && is_signature(issuer, *algorithm, &message, subject.signature.raw_bytes())
        })
    }

    fn check_current(&self, tbs: &TbsCertificate) -> Result<(), CertificateError> {
        if self.now.as_secs() < tbs.validity.not_before.to_unix_duration().as_secs() {
            return Err(CertificateError::NotValidYet);
        }
        if self.now.as_secs() >= tbs.validity.not_after.to_unix_duration().as_secs() {
            return Err(CertificateError::Expired);
        }
        Ok(())
    }

    fn check_usable(&self, tbs: &TbsCertificate) -> Result<(), CertificateError> {
        self.check_current(tbs)?;
        if !is_well_formed(tbs) {
            return Err(CertificateError::BadEncoding);
        }
        let known =
            [BasicConstraints::OID, KeyUsage::OID, ExtendedKeyUsage::OID, SubjectAltName::OID];
        if tbs.extensions.iter().flatten().any(|extension| {
            if extension.extn_id == NameConstraints::OID {
                !self.meets_name_constraints
            } else {
                UNEVALUATED.contains(&extension.extn_id)
                    || (extension.critical && !known.contains(&extension.extn_id))
            }
        }) {
            return Err(CertificateError::UnhandledCriticalExtension);
        }
        let is_for_servers = tbs
            .get::<ExtendedKeyUsage>()
            .is_ok_and(|usage| usage.is_none_or(|(_, usage)| usage.0.contains(&ID_KP_SERVER_AUTH)));
        is_for_servers.then_some(()).ok_or(CertificateError::InvalidPurpose)
    }
}

/// Whether each extension that OpenSSL decodes is valid and occurs at most once.
fn is_well_formed(tbs: &TbsCertificate) -> bool {
    let mut types = tbs.extensions.iter().flatten().filter(|it| it.extn_id == NS_CERT_TYPE);
    tbs.get::<BasicConstraints>().is_ok()
        && tbs.get::<SubjectAltName>().is_ok()
        && tbs.get::<SubjectKeyIdentifier>().is_ok()
        && tbs.get::<NameConstraints>().is_ok()
        && tbs.get::<CrlDistributionPoints>().is_ok_and(|points| {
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
    let mut types = tbs.extensions.iter().flatten().filter(|it| it.extn_id == NS_CERT_TYPE);
    tbs.get::<KeyUsage>().is_ok_and(|usage| usage.is_none_or(allows_tls))
        && types.all(|it| has_server_bit(it.extn_value.as_bytes()))
}

pub(super) fn is_self_signed(certificate: &[u8]) -> bool {
    Certificate::from_der(certificate).is_ok_and(|it| is_own_issuer(&it.tbs_certificate))
}

/// As in OpenSSL, a root's own signature is not verified. Older roots use SHA-1, which ring does not offer here.
fn is_own_issuer(tbs: &TbsCertificate) -> bool {
    tbs.issuer == tbs.subject && names_issuer(tbs, tbs)
}

/// Whether `issuer` has the name, key type and identifiers that `subject` specifies.
fn names_issuer(subject: &TbsCertificate, issuer: &TbsCertificate) -> bool {
    // A key type and its signature algorithms share the first four arcs.
    let family =
        |algorithm: &AlgorithmIdentifierOwned| [0, 1, 2, 3].map(|arc| algorithm.oid.arc(arc));
    let is_identified = |(_, authority): (bool, AuthorityKeyIdentifier)| {
        let keys =
            authority.key_identifier.zip(issuer.get::<SubjectKeyIdentifier>().ok().flatten());
        let mut names = authority.authority_cert_issuer.iter().flatten();
        keys.is_none_or(|(named, (_, own))| named == own.0)
            && authority.authority_cert_serial_number.is_none_or(|it| it == issuer.serial_number)
            && names
                .all(|it| !matches!(it, GeneralName::DirectoryName(name) if !is_same_name(name, &issuer.issuer)))
    };
    is_same_name(&subject.issuer, &issuer.subject)
        && family(&subject.signature) == family(&issuer.subject_public_key_info.algorithm)
        && subject.get::<AuthorityKeyIdentifier>().is_ok_and(|it| it.is_none_or(is_identified))
}

/// OpenSSL ignores case, repeated spaces and string types in names.
fn is_same_name(left: &Name, right: &Name) -> bool {
    let canonical = |name: &Name| -> Vec<_> {
        let words = |value| text(value).split_ascii_whitespace().collect::<Vec<_>>().join(" ");
        name.0
            .iter()
            .flat_map(|part| part.0.iter())
            .map(|it| (it.oid, words(it.value.value())))
            .collect()
    };
    canonical(left) == canonical(right)
}

/// Returns an attribute's value in lower case, without the zeros that pad ASCII in a `BMPString`.
fn text(value: &[u8]) -> String {
    value
        .iter()
        .filter(|byte| **byte != 0)
        .map(|byte| char::from(byte.to_ascii_lowercase()))
        .collect()
}

/// Whether `other` could replace `issuer` in a path, and change its name constraints.
fn is_detour(other: &TbsCertificate, issuer: &TbsCertificate) -> bool {
    other.subject == issuer.subject
        && (other.issuer != issuer.issuer || name_constraints(other) != name_constraints(issuer))
}

fn name_constraints(tbs: &TbsCertificate) -> Option<NameConstraints> {
    tbs.get().ok().flatten().map(|(_, constraints)| constraints)
}

/// Applies the issuer's name constraints to the subject fields that rustls ignores. `path` starts with the server.
fn permits_subjects(issuer: &TbsCertificate, path: &[&TbsCertificate]) -> bool {
    let Some(constraints) = name_constraints(issuer) else { return true };
    let subtrees = [constraints.permitted_subtrees, constraints.excluded_subtrees]
        .map(Option::unwrap_or_default);
    let restricts_email =
        subtrees.iter().flatten().any(|it| matches!(it.base, GeneralName::Rfc822Name(_)));
    if restricts_email && path.iter().any(|tbs| attributes(tbs, EMAIL_ADDRESS).next().is_some()) {
        return false;
    }
    let [permitted, excluded] =
        subtrees.map(|all| -> Vec<_> { all.iter().filter_map(|it| dns_name(&it.base)).collect() });
    path.first().into_iter().flat_map(|leaf| common_host_names(leaf)).all(|host| {
        let contains_host = |domain: &String| {
            host.strip_suffix(domain).is_some_and(|rest| {
                rest.is_empty()
                    || rest.ends_with('.')
                    || domain.is_empty()
                    || domain.starts_with('.')
            })
        };
        (permitted.is_empty() || permitted.iter().any(contains_host))
            && !excluded.iter().any(contains_host)
    })
}

/// The common names that are subject to DNS name constraints, in lower case.
fn common_host_names(tbs: &TbsCertificate) -> impl Iterator<Item = String> {
    let names = tbs.get::<SubjectAltName>().ok().flatten();
    let has_dns_name =
        names.is_some_and(|(_, names)| names.0.iter().any(|it| dns_name(it).is_some()));
    let is_host = |name: &String| {
        name.contains('.')
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it))
    };
    attributes(tbs, CN).filter(move |_| !has_dns_name).map(text).filter(is_host)
}

fn dns_name(name: &GeneralName) -> Option<String> {
    let GeneralName::DnsName(name) = name else { return None };
    Some(name.as_str().to_ascii_lowercase())
}

/// The values of one type in the subject's name.
fn attributes(tbs: &TbsCertificate, oid: ObjectIdentifier) -> impl Iterator<Item = &[u8]> {
    let all = tbs.subject.0.iter().flat_map(|part| part.0.iter());
    all.filter(move |it| it.oid == oid).map(|it| it.value.value())
}

/// Whether the certificate may issue a chain with `depth` intermediates below it.
fn is_ca(tbs: &TbsCertificate, depth: u8) -> bool {
    let Ok(Some((_, constraints))) = tbs.get::<BasicConstraints>() else { return false };
    constraints.ca
        && constraints.path_len_constraint.is_none_or(|max| depth <= max)
        && tbs.get::<KeyUsage>().is_ok_and(|usage| usage.is_none_or(|(_, it)| it.key_cert_sign()))
}

/// The common name counts only if no alternative name has the host's type, which is DNS name or IP address.
fn has_name(tbs: &TbsCertificate, host: &str) -> bool {
    let Ok(extension) = tbs.get::<SubjectAltName>() else { return false };
    let ip = host.parse().ok().map(|ip| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    });
    let mut uses_common_name = true;
    for name in extension.iter().flat_map(|(_, names)| &names.0) {
        if let GeneralName::DnsName(pattern) = name {
            uses_common_name &= ip.is_some();
            if matches_host(pattern.as_bytes(), host) {
                return true;
            }
        } else if let (GeneralName::IpAddress(address), Some(ip)) = (name, &ip) {
            uses_common_name = false;
            if address.as_bytes() == ip {
                return true;
            }
        }
    }
    uses_common_name && attributes(tbs, CN).next().is_some_and(|name| matches_host(name, host))
}

/// A wildcard stands for the first label of a DNS name.
fn matches_host(pattern: &[u8], host: &str) -> bool {
    let parent = host.split_once('.').filter(|_| host.parse::<IpAddr>().is_err());
    match (pattern.strip_prefix(b"*."), parent) {
        (Some(suffix), Some((_, parent))) => suffix.eq_ignore_ascii_case(parent.as_bytes()),
        _ => pattern.eq_ignore_ascii_case(host.as_bytes()),
    }
}

/// Returns the certificate's `SubjectPublicKeyInfo` in DER format.
pub(super) fn public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    Certificate::from_der(certificate).ok()?.tbs_certificate.subject_public_key_info.to_der().ok()
}

/// Whether the certificate's key made this signature.
pub(super) fn has_signed(
    certificate: &[u8],
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    Certificate::from_der(certificate)
        .is_ok_and(|signer| is_signature(&signer.tbs_certificate, algorithm, message, signature))
}

fn is_signature(
    signer: &TbsCertificate,
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = &signer.subject_public_key_info;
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
