//! Compares the names in certificates with each other, with name constraints and with the host.

use std::net::IpAddr;

use x509_cert::{
    TbsCertificate,
    der::{
        self, Any, AnyRef, Decode, Encode, Reader, Tag, TagNumber, Tagged,
        asn1::{BitStringRef, Ia5StringRef},
        oid::{
            AssociatedOid, ObjectIdentifier,
            db::{rfc3280::EMAIL_ADDRESS, rfc4519::CN},
        },
    },
    ext::pkix::{NameConstraints, SubjectAltName, name::GeneralName},
    name::Name,
};

const EMAIL: Tag = Tag::ContextSpecific { constructed: false, number: TagNumber(1) };
const DNS: Tag = Tag::ContextSpecific { constructed: false, number: TagNumber(2) };
const URI: Tag = Tag::ContextSpecific { constructed: false, number: TagNumber(6) };
const IP: Tag = Tag::ContextSpecific { constructed: false, number: TagNumber(7) };
const SMTP_UTF8_MAILBOX: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.8.9");

/// Replaces [`SubjectAltName`], which refuses the non-ASCII text that OpenSSL allows.
struct AlternativeNames<'a>(Vec<AnyRef<'a>>);

impl AssociatedOid for AlternativeNames<'_> {
    const OID: ObjectIdentifier = SubjectAltName::OID;
}

impl<'a> Decode<'a> for AlternativeNames<'a> {
    type Error = der::Error;

    fn decode<R: Reader<'a>>(reader: &mut R) -> der::Result<Self> {
        let names = Vec::<AnyRef<'a>>::decode(reader)?;
        for name in names.iter().filter(|it| ![EMAIL, DNS, URI].contains(&it.tag())) {
            if let GeneralName::DirectoryName(name) = GeneralName::from_der(&name.to_der()?)? {
                canonical(&name).ok_or(der::ErrorKind::Failed)?;
            }
        }
        Ok(Self(names))
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Value<'a> {
    /// OpenSSL ignores case, repeated spaces and the string type.
    Words(Vec<String>),
    Exact(&'a Any),
}

impl<'a> Value<'a> {
    fn new(value: &'a Any) -> Option<Self> {
        if value.tag() == Tag::NumericString || value.decode_as::<BitStringRef<'_>>().is_ok() {
            return Some(Self::Exact(value));
        }
        let text = text(value)?;
        let words = text.split(|it| matches!(it, ' ' | '\t'..='\r')).filter(|it| !it.is_empty());
        Some(Self::Words(words.map(str::to_owned).collect()))
    }
}

/// Returns an attribute's value in lower case, or `None` if it is not valid text.
fn text(value: &Any) -> Option<String> {
    let (tag, bytes) = (value.tag(), value.value());
    let text: Option<String> = if tag == Tag::Utf8String {
        String::from_utf8(bytes.to_vec()).ok()
    } else if tag == Tag::BmpString {
        let decode = |pair: &[u8]| char::from_u32(u16::from_be_bytes(pair.try_into().ok()?).into());
        bytes.chunks(2).map(decode).collect()
    } else {
        let is_latin1 = matches!(tag, Tag::PrintableString | Tag::TeletexString | Tag::Ia5String);
        is_latin1.then(|| bytes.iter().copied().map(char::from).collect())
    };
    text.map(|text| text.to_ascii_lowercase())
}

/// Returns the sorted attributes of each relative distinguished name, or `None` if a value is invalid.
fn canonical(name: &Name) -> Option<Vec<Vec<(ObjectIdentifier, Value<'_>)>>> {
    let parts = name.iter_rdn().filter(|part| !part.is_empty()).map(|part| {
        let attributes = part.iter().map(|it| Some((it.oid, Value::new(&it.value)?)));
        let mut attributes = attributes.collect::<Option<Vec<_>>>()?;
        attributes.sort();
        Some(attributes)
    });
    parts.collect()
}

pub(super) fn is_same_name(left: &Name, right: &Name) -> bool {
    canonical(left).zip(canonical(right)).is_some_and(|(left, right)| left == right)
}

/// An invalid issuer name needs no check, because it matches no certificate.
pub(super) fn has_valid_names(tbs: &TbsCertificate) -> bool {
    canonical(tbs.subject()).is_some() && tbs.get_extension::<AlternativeNames<'_>>().is_ok()
}

/// Applies name constraints to the names that rustls ignores. `path` starts with the server.
pub(super) fn permits_subjects(constraints: NameConstraints, path: &[&TbsCertificate]) -> bool {
    let subtrees = [constraints.permitted_subtrees, constraints.excluded_subtrees]
        .map(Option::unwrap_or_default);
    let mail = subtrees
        .each_ref()
        .map(|all| -> Vec<_> { all.iter().filter_map(|it| email_name(&it.base)).collect() });
    if !path.iter().all(|tbs| permits_addresses(&mail, tbs)) {
        return false;
    }
    let [permitted, excluded] =
        subtrees.map(|all| -> Vec<_> { all.iter().filter_map(|it| dns_name(&it.base)).collect() });
    let Some(hosts) = path.first().and_then(|leaf| common_host_names(leaf)) else { return false };
    hosts.iter().all(|host| {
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

/// Applies email constraints to the subject. An `SmtpUTF8Mailbox` is not evaluated, so it fails any of them.
fn permits_addresses([permitted, excluded]: &[Vec<&str>; 2], tbs: &TbsCertificate) -> bool {
    let mut addresses = attributes(tbs, EMAIL_ADDRESS);
    if permitted.is_empty() && excluded.is_empty() {
        // OpenSSL requires this string type under constraints of any kind.
        return addresses.all(|it| it.tag() == Tag::Ia5String);
    }
    !has_utf8_mailbox(tbs)
        && addresses.all(|address| {
            let address = address.decode_as::<Ia5StringRef<'_>>().ok().map(|it| it.as_str());
            let address = address.filter(|it| !it.contains('\0'));
            let Some((local, host)) = address.and_then(|it| it.rsplit_once('@')) else {
                return false;
            };
            let contains_address = |base: &&str| matches_address(base, local, host);
            (permitted.is_empty() || permitted.iter().any(contains_address))
                && !excluded.iter().any(contains_address)
        })
}

/// `base` is a mailbox, a host, or a domain with a leading dot. Only the local part is case-sensitive.
fn matches_address(base: &str, local: &str, host: &str) -> bool {
    match base.rsplit_once('@') {
        Some((name, domain)) => {
            (name.is_empty() || name == local) && domain.eq_ignore_ascii_case(host)
        }
        None if base.starts_with('.') => {
            host.to_ascii_lowercase().ends_with(&base.to_ascii_lowercase())
        }
        None => base.eq_ignore_ascii_case(host),
    }
}

fn has_utf8_mailbox(tbs: &TbsCertificate) -> bool {
    let Ok(extension) = tbs.get_extension::<AlternativeNames<'_>>() else { return true };
    extension.iter().flat_map(|(_, names)| &names.0).any(|name| {
        let name = name.to_der().and_then(|der| GeneralName::from_der(&der));
        matches!(name, Ok(GeneralName::OtherName(it)) if it.type_id == SMTP_UTF8_MAILBOX)
    })
}

/// The common names that are subject to DNS name constraints, in lower case, or `None` if one is malformed.
fn common_host_names(tbs: &TbsCertificate) -> Option<Vec<String>> {
    let names = tbs.get_extension::<AlternativeNames<'_>>().ok()?;
    if names.is_some_and(|(_, names)| names.0.iter().any(|it| it.tag() == DNS)) {
        return Some(Vec::new());
    }
    let is_host = |name: &String| {
        name.contains('.')
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it))
    };
    let names = attributes(tbs, CN).map(|it| text(it).filter(|name| !name.contains('\0')));
    Some(names.collect::<Option<Vec<_>>>()?.into_iter().filter(is_host).collect())
}

fn dns_name(name: &GeneralName) -> Option<String> {
    let GeneralName::DnsName(name) = name else { return None };
    Some(name.as_str().to_ascii_lowercase())
}

fn email_name(name: &GeneralName) -> Option<&str> {
    let GeneralName::Rfc822Name(name) = name else { return None };
    Some(name.as_str())
}

/// The values of one type in the subject's name.
fn attributes(tbs: &TbsCertificate, oid: ObjectIdentifier) -> impl Iterator<Item = &Any> {
    tbs.subject().iter().filter(move |it| it.oid == oid).map(|it| &it.value)
}

/// The common name counts only if no alternative name has the host's type, which is DNS name or IP address.
pub(super) fn has_name(tbs: &TbsCertificate, host: &str) -> bool {
    let Ok(extension) = tbs.get_extension::<AlternativeNames<'_>>() else { return false };
    let ip = host.parse().ok().map(|ip| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    });
    let mut uses_common_name = true;
    for name in extension.iter().flat_map(|(_, names)| &names.0) {
        if name.tag() == DNS {
            uses_common_name &= ip.is_some();
            if matches_host(name.value(), host) {
                return true;
            }
        } else if let (IP, Some(ip)) = (name.tag(), &ip) {
            uses_common_name = false;
            if name.value() == ip {
                return true;
            }
        }
    }
    uses_common_name
        && attributes(tbs, CN).next().is_some_and(|name| matches_host(name.value(), host))
}

/// A wildcard stands for the first label of a DNS name.
fn matches_host(pattern: &[u8], host: &str) -> bool {
    let parent = host.split_once('.').filter(|_| host.parse::<IpAddr>().is_err());
    match (pattern.strip_prefix(b"*."), parent) {
        (Some(suffix), Some((_, parent))) => suffix.eq_ignore_ascii_case(parent.as_bytes()),
        _ => pattern.eq_ignore_ascii_case(host.as_bytes()),
    }
}
