//! Changes to one certificate of a valid chain.

use x509_cert::{
    Version,
    attr::AttributeTypeAndValue,
    der::{
        Any, Encode, Tag,
        asn1::{BitString, Ia5String, UintRef},
        oid::{
            AssociatedOid, ObjectIdentifier,
            db::{
                rfc3280::EMAIL_ADDRESS,
                rfc5280::{ANY_EXTENDED_KEY_USAGE, ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH},
                rfc5912::{ECDSA_WITH_SHA_384, ID_RSASSA_PSS, RSA_ENCRYPTION},
            },
        },
    },
    ext::pkix::{
        AuthorityKeyIdentifier, BasicConstraints, CrlDistributionPoints, ExtendedKeyUsage,
        KeyUsage, KeyUsages, NameConstraints, SubjectAltName, SubjectKeyIdentifier,
        constraints::name::GeneralSubtree, name::GeneralName,
    },
};

use super::{
    NS_CERT_TYPE,
    draft::{Draft, ED25519_KEY, EXPLICIT_DEFAULT, NOW, OTHER_KEY, RSA_KEY, parts, time},
};

pub(super) type Edit = (&'static str, fn(&mut Draft));

/// An ASN.1 `NULL`, which is not a valid value of any extension here.
const NULL: &[u8] = &[5, 0];
const FOR_SERVERS: &[u8] = &[3, 2, 6, 0x40];

/// Each of these alone leaves a chain valid, at any position.
pub(super) const HARMLESS: &[Edit] = &[
    ("CA", |it| it.set(&BasicConstraints { ca: true, path_len_constraint: None })),
    ("path length 2", |it| path_length(it, 2)),
    ("alternative name", |it| it.set(&SubjectAltName(vec![dns("a.db.test")]))),
    ("Ed25519", |it| it.key = ED25519_KEY),
    ("valid from now", |it| it.tbs.validity.not_before = time(NOW)),
    ("signs anything", |it| {
        it.set(&KeyUsage(KeyUsages::DigitalSignature | KeyUsages::KeyCertSign));
    }),
    ("for servers", |it| it.set(&ExtendedKeyUsage(vec![ID_KP_SERVER_AUTH]))),
    ("server type", |it| it.set_der(NS_CERT_TYPE, FOR_SERVERS)),
    ("unknown extension", |it| it.add(oid("1.2.3.4"), false, NULL)),
    ("CRL address", |it| {
        it.set_der(CrlDistributionPoints::OID, b"\x30\x0b\x30\x09\xa0\x07\xa0\x05\x86\x03a:b");
    }),
    ("issuer's serial number", |it| authority(it, None, 1)),
    ("sent", |it| it.is_sent = true),
    ("expired twin", |it| it.twin = Some(expire)),
    ("RSA", |it| it.key = RSA_KEY),
    ("explicit default", |it| it.add(EXPLICIT_DEFAULT, true, NULL)),
    ("non-ASCII DNS name", |it| it.set_der(SubjectAltName::OID, b"\x30\x04\x82\x02\xc3\xbc")),
    ("NumericString and BIT STRING", |it| {
        it.tbs.subject.extend(parts("2.5.4.5=#120131,2.5.4.45=#03020001"));
    }),
];

/// Each of these is a defect at some position, alone or with a second edit.
pub(super) const SUSPECT: &[Edit] = &[
    ("v1", v1),
    ("v1 with extensions", |it| {
        it.tbs.version = Version::V1;
        it.set(&BasicConstraints { ca: false, path_len_constraint: None });
    }),
    ("expired", expire),
    ("expires now", |it| it.tbs.validity.not_after = time(NOW)),
    ("not yet valid", |it| it.tbs.validity.not_before = time(NOW + 1)),
    ("wrong signer", |it| it.signer = Some(OTHER_KEY)),
    ("signer of another type", |it| it.signer = Some(ED25519_KEY)),
    ("wrong inner algorithm", |it| it.inner_algorithm = Some(ECDSA_WITH_SHA_384)),
    ("unused signature bit", |it| it.unused_signature_bits = 1),
    ("signature of another encoding", |it| {
        it.add(EXPLICIT_DEFAULT, true, NULL);
        it.signs_canonical_form = true;
    }),
    ("RSA-1024", |it| {
        it.key = RSA_KEY;
        it.edit_public_key = |key| {
            let numbers = [&[0xff; 128][..], &[1, 0, 1]].map(|it| UintRef::new(it).unwrap());
            key.subject_public_key = BitString::from_bytes(&numbers.to_der().unwrap()).unwrap();
            (key.algorithm.oid, key.algorithm.parameters) = (RSA_ENCRYPTION, Some(Any::null()));
        };
    }),
    ("T61String twin with another key", |it| {
        it.rename("CN=\u{e9}");
        it.twin = Some(|twin| {
            twin.rename("CN=#1401e9");
            twin.key = OTHER_KEY;
        });
    }),
    ("wrong issuer name", |it| it.is_misnamed = true),
    ("issuer's name", |it| it.has_issuers_name = true),
    ("wrong key identifier", |it| it.identify(98, 99)),
    ("wrong issuer's serial number", |it| authority(it, None, 2)),
    ("wrong issuer's issuer", |it| authority(it, Some("CN=other"), 1)),
    ("not a CA", not_ca),
    ("no basic constraints", |it| it.remove(BasicConstraints::OID)),
    ("path length 0", |it| path_length(it, 0)),
    ("path length 1", |it| path_length(it, 1)),
    ("no keyCertSign", |it| it.set(&KeyUsage(KeyUsages::DigitalSignature.into()))),
    ("only keyCertSign", |it| it.set(&KeyUsage(KeyUsages::KeyCertSign.into()))),
    ("for clients", |it| it.set(&ExtendedKeyUsage(vec![ID_KP_CLIENT_AUTH]))),
    ("for any purpose", |it| it.set(&ExtendedKeyUsage(vec![ANY_EXTENDED_KEY_USAGE]))),
    ("client type", |it| it.set_der(NS_CERT_TYPE, &[3, 2, 7, 0x80])),
    ("two types", |it| (0..2).for_each(|_| it.add(NS_CERT_TYPE, false, FOR_SERVERS))),
    ("unknown critical extension", |it| it.add(oid("1.2.3.5"), true, NULL)),
    ("IP address block", |it| {
        it.set_der(
            oid("1.3.6.1.5.5.7.1.7"),
            b"\x30\x0c\x30\x0a\x04\x02\0\x01\x30\x04\x03\x02\0\x0a",
        );
    }),
    ("AS number", |it| {
        it.set_der(oid("1.3.6.1.5.5.7.1.8"), b"\x30\x07\xa0\x05\x30\x03\x02\x01\x01");
    }),
    ("proxy", |it| {
        it.set_der(
            oid("1.3.6.1.5.5.7.1.14"),
            b"\x30\x0c\x30\x0a\x06\x08\x2b\x06\x01\x05\x05\x07\x15\x01",
        );
    }),
    ("malformed basic constraints", |it| it.set_der(BasicConstraints::OID, NULL)),
    ("malformed key usage", |it| it.set_der(KeyUsage::OID, NULL)),
    ("malformed extended key usage", |it| it.set_der(ExtendedKeyUsage::OID, NULL)),
    ("malformed alternative name", |it| it.set_der(SubjectAltName::OID, NULL)),
    ("unknown type of alternative name", |it| it.set_der(SubjectAltName::OID, &[0x30, 2, 0x89, 0])),
    ("directory name with a GeneralString", |it| {
        let name = b"\x30\x11\xa4\x0f\x30\x0d\x31\x0b\x30\x09\x06\x03\x55\x04\x03\x1b\x02ab";
        it.set_der(SubjectAltName::OID, name);
    }),
    ("malformed key identifier", |it| it.set_der(SubjectKeyIdentifier::OID, NULL)),
    ("malformed authority", |it| it.set_der(AuthorityKeyIdentifier::OID, NULL)),
    ("malformed name constraints", |it| it.set_der(NameConstraints::OID, NULL)),
    ("malformed CRL address", |it| it.set_der(CrlDistributionPoints::OID, NULL)),
    ("empty CRL address", |it| it.set_der(CrlDistributionPoints::OID, &[0x30, 2, 0x30, 0])),
    ("malformed type", |it| it.set_der(NS_CERT_TYPE, NULL)),
    ("bundled", |it| it.is_bundled = true),
    ("only sent", |it| (it.is_bundled, it.is_sent) = (false, true)),
    ("missing", |it| (it.is_bundled, it.is_sent) = (false, false)),
    ("twin that is not a CA", |it| it.twin = Some(not_ca)),
    ("twin with another key", |it| it.twin = Some(|twin| twin.key = OTHER_KEY)),
];

pub(super) const CONSTRAINTS: &[Edit] = &[
    ("permits db.test", |it| constrain(it, Some(dns("DB.test")), None)),
    ("permits b.test", |it| constrain(it, Some(dns("b.test")), None)),
    ("excludes db.test", |it| constrain(it, None, Some(dns("DB.test")))),
    ("excludes .test", |it| constrain(it, None, Some(dns(".test")))),
    ("excludes everything", |it| constrain(it, None, Some(dns("")))),
    ("twin that permits b.test", |it| {
        it.twin = Some(|twin| constrain(twin, Some(dns("b.test")), None));
    }),
    ("permits mail to b.test", |it| constrain(it, Some(email("b.test")), None)),
    ("excludes mail to c.test", |it| constrain(it, None, Some(email("c.test")))),
];

/// The names that `CONSTRAINTS` apply to.
pub(super) const NAMES: &[Edit] = &[
    ("DNS name in db.test", |it| it.set(&SubjectAltName(vec![dns("a.db.test")]))),
    ("DNS name in b.test", |it| it.set(&SubjectAltName(vec![dns("a.b.test")]))),
    ("upper-case common name", |it| it.rename("CN=A.DB.TEST")),
    ("second common name", |it| it.rename("CN=a.db.test,CN=a.b.test")),
    ("BMPString", |it| it.rename("CN=#1e0c0061002e0074006500730074")),
    ("NUL in the common name", |it| it.rename("CN=#0c03610062")),
    ("email address", |it| it.rename("1.2.840.113549.1.9.1=#1603614062")),
    ("SmtpUTF8Mailbox", |it| {
        it.set_der(
            SubjectAltName::OID,
            b"\x30\x18\xa0\x16\x06\x08\x2b\x06\x01\x05\x05\x07\x08\x09\xa0\x0a\x0c\x08a@c.test",
        );
    }),
];

pub(super) const EMAIL_CONSTRAINTS: &[Edit] = &[
    ("permits a mailbox", |it| constrain(it, Some(email("a@B.test")), None)),
    ("permits a host", |it| constrain(it, Some(email("B.test")), None)),
    ("permits a domain", |it| constrain(it, Some(email(".B.test")), None)),
    ("excludes a mailbox", |it| constrain(it, None, Some(email("a@B.test")))),
    ("excludes any mailbox", |it| constrain(it, None, Some(email("@B.test")))),
    ("excludes a host", |it| constrain(it, None, Some(email("B.test")))),
    ("excludes a domain", |it| constrain(it, None, Some(email(".B.test")))),
    ("restricts only DNS names", |it| constrain(it, Some(dns("db.test")), None)),
];

/// The addresses in a subject that `EMAIL_CONSTRAINTS` apply to.
pub(super) const ADDRESSES: &[Edit] = &[
    ("mailbox", |it| address(it, Tag::Ia5String, "a@b.TEST")),
    ("upper-case local part", |it| address(it, Tag::Ia5String, "A@b.test")),
    ("subdomain", |it| address(it, Tag::Ia5String, "a@a.b.TEST")),
    ("longer host", |it| address(it, Tag::Ia5String, "a@db.test")),
    ("two at signs", |it| address(it, Tag::Ia5String, "a@c@b.test")),
    ("no at sign", |it| address(it, Tag::Ia5String, "b.test")),
    ("UTF8String", |it| address(it, Tag::Utf8String, "a@b.test")),
];

/// The issuer at 3 can replace the one at 1, which has a name outside `db.test`.
pub(super) const SHORTCUT: [(usize, Edit); 2] = [
    (1, NAMES[1]),
    (
        3,
        ("name and key of CA 1", |it| {
            it.rename("CN=CA 1");
            it.key = 1;
        }),
    ),
];

/// Only for the server's certificate, because OpenSSL cannot load a bundle that contains one of these.
pub(super) const INVALID_SUBJECTS: &[Edit] = &[
    ("invalid UTF-8", |it| it.rename("CN=#0c02fffe")),
    ("half a BMPString character", |it| it.rename("CN=#1e0161")),
    ("INTEGER", |it| it.rename("CN=#020101")),
];

/// Each of these leaves a root valid that permits `db.test`.
pub(super) const ROOT_TWINS: &[Edit] = &[
    ("expired twin without constraints", |it| {
        it.twin = Some(|twin| {
            expire(twin);
            twin.remove(NameConstraints::OID);
        });
    }),
    ("twin that permits test", |it| {
        it.twin = Some(|twin| constrain(twin, Some(dns("test")), None));
    }),
    ("unused cross-certificate", |it| {
        it.twin =
            Some(|twin| (twin.is_misnamed, twin.is_bundled, twin.is_sent) = (true, false, true));
    }),
    ("RSA-PSS twin", |it| {
        it.key = RSA_KEY;
        it.twin = Some(|twin| {
            twin.edit_public_key =
                |key| (key.algorithm.oid, key.algorithm.parameters) = (ID_RSASSA_PSS, None);
        });
    }),
];

/// The server identifies its root by the right attributes, but in one relative distinguished name instead of two.
pub(super) const MERGED_AUTHORITY: [(usize, Edit); 2] = [
    (1, ("unit", |it| it.rename("OU=certificate authority"))),
    (
        0,
        ("merged authority name", |it| {
            let name = format!("{}+OU=certificate authority", it.tbs.subject[0]);
            authority(it, Some(&name), 1);
        }),
    ),
];

pub(super) fn v1(draft: &mut Draft) {
    (draft.tbs.version, draft.tbs.extensions) = (Version::V1, None);
}

fn expire(draft: &mut Draft) {
    draft.tbs.validity.not_after = time(NOW - 1);
}

fn not_ca(draft: &mut Draft) {
    draft.set(&BasicConstraints { ca: false, path_len_constraint: None });
}

fn path_length(draft: &mut Draft, max: u8) {
    draft.set(&BasicConstraints { ca: true, path_len_constraint: Some(max) });
}

fn authority(draft: &mut Draft, name: Option<&str>, serial_number: u8) {
    draft.set(&AuthorityKeyIdentifier {
        key_identifier: None,
        authority_cert_issuer: name
            .map(|name| vec![GeneralName::DirectoryName(name.parse().unwrap())]),
        authority_cert_serial_number: Some(serial_number.into()),
    });
}

fn constrain(draft: &mut Draft, permitted: Option<GeneralName>, excluded: Option<GeneralName>) {
    let subtrees = |base| vec![GeneralSubtree { base, minimum: 0, maximum: None }];
    draft.set(&NameConstraints {
        permitted_subtrees: permitted.map(subtrees),
        excluded_subtrees: excluded.map(subtrees),
    });
}

fn dns(name: &str) -> GeneralName {
    GeneralName::DnsName(Ia5String::new(name).unwrap())
}

fn email(name: &str) -> GeneralName {
    GeneralName::Rfc822Name(Ia5String::new(name).unwrap())
}

fn address(draft: &mut Draft, tag: Tag, text: &str) {
    let value = Any::new(tag, text.as_bytes()).unwrap();
    let part = vec![AttributeTypeAndValue { oid: EMAIL_ADDRESS, value }];
    draft.tbs.subject.push(part.try_into().unwrap());
}

fn oid(text: &str) -> ObjectIdentifier {
    text.parse().unwrap()
}
