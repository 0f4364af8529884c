//! Builds certificates field by field. rcgen only signs them, because it cannot write X.509 v1 or malformed fields.

use std::{
    process::{Command, Output},
    sync::LazyLock,
    time::Duration,
};

use rcgen::{KeyPair, PublicKeyData, SigningKey};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer, pem::PemObject};
use x509_cert::{
    TbsCertificate, Version,
    der::{
        Any, Decode, Encode, Tag, TagNumber,
        asn1::{BitString, OctetString, UtcTime},
        oid::{
            AssociatedOid, ObjectIdentifier,
            db::{
                rfc5912::{ECDSA_WITH_SHA_256, SHA_256_WITH_RSA_ENCRYPTION},
                rfc8410::ID_ED_25519,
            },
        },
    },
    ext::{
        Extension,
        pkix::{AuthorityKeyIdentifier, BasicConstraints, SubjectKeyIdentifier},
    },
    name::{Name, RelativeDistinguishedName},
    spki::{AlgorithmIdentifierOwned, SubjectPublicKeyInfoOwned},
    time::{Time, Validity},
};

/// The time of every verification, in seconds since 1970.
pub(super) const NOW: u64 = 1_800_000_000;
/// A P-256 key that no chain uses unless an edit selects it.
pub(super) const OTHER_KEY: usize = 4;
pub(super) const ED25519_KEY: usize = 5;
pub(super) const RSA_KEY: usize = 6;
/// An extension that is encoded with `critical FALSE`, which DER omits. Add it as critical.
pub(super) const EXPLICIT_DEFAULT: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.3.6");

static KEYS: LazyLock<[KeyPair; 7]> = LazyLock::new(|| {
    std::array::from_fn(|key| match key {
        ED25519_KEY => KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap(),
        RSA_KEY => {
            // ring cannot generate RSA keys.
            let pem = openssl(|command| command.args(["genpkey", "-algorithm", "RSA"])).stdout;
            KeyPair::try_from(&PrivatePkcs8KeyDer::from_pem_slice(&pem).unwrap()).unwrap()
        }
        _ => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    })
});

/// Runs `openssl` without the system's configuration, which can change what it accepts.
pub(super) fn openssl(arguments: impl FnOnce(&mut Command) -> &mut Command) -> Output {
    let empty = tempfile::NamedTempFile::new().unwrap();
    arguments(Command::new("openssl").env("OPENSSL_CONF", empty.path()))
        .output()
        .expect("this test needs the `openssl` command of OpenSSL 3 or later")
}

/// The fields of a `TbsCertificate` that do not depend on the keys or the issuer.
#[derive(Clone)]
pub(super) struct Fields {
    pub(super) version: Version,
    pub(super) validity: Validity,
    pub(super) subject: Vec<RelativeDistinguishedName>,
    pub(super) extensions: Option<Vec<Extension>>,
}

#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub(super) struct Draft {
    pub(super) tbs: Fields,
    pub(super) key: usize,
    pub(super) edit_public_key: fn(&mut SubjectPublicKeyInfoOwned),
    /// Whether the signature covers the DER encoding instead of the bytes in the certificate.
    pub(super) signs_canonical_form: bool,
    /// Replaces the issuer's key.
    pub(super) signer: Option<usize>,
    /// Replaces the algorithm in the signed part.
    pub(super) inner_algorithm: Option<ObjectIdentifier>,
    pub(super) unused_signature_bits: u8,
    pub(super) has_issuers_name: bool,
    pub(super) is_bundled: bool,
    pub(super) is_sent: bool,
    /// Creates a second certificate, which precedes this one.
    pub(super) twin: Option<fn(&mut Self)>,
    pub(super) is_misnamed: bool,
}

impl Draft {
    /// A valid certificate at `position` in a chain of `length`, where 0 is the server.
    pub(super) fn new(case: usize, position: usize, length: usize) -> Self {
        let is_root = position + 1 == length;
        let name = if position == 0 { "a.db.test".to_owned() } else { format!("CA {position}") };
        let mut draft = Self {
            tbs: Fields {
                version: Version::V3,
                validity: Validity::new(time(NOW - 1000), time(NOW + 1000)),
                // Distinct names let all cases share one bundle.
                subject: parts(&format!("CN={name},O=case {case}")),
                extensions: None,
            },
            key: position,
            edit_public_key: |_| {},
            signs_canonical_form: false,
            signer: None,
            inner_algorithm: None,
            unused_signature_bits: 0,
            has_issuers_name: false,
            is_bundled: is_root,
            is_sent: !is_root,
            twin: None,
            is_misnamed: false,
        };
        draft.set(&BasicConstraints { ca: position > 0, path_len_constraint: None });
        draft
    }

    /// Adds the key identifiers that `openssl x509` adds.
    pub(super) fn identify(&mut self, own: u8, issuer: u8) {
        self.set(&SubjectKeyIdentifier(OctetString::new([own]).unwrap()));
        let key_identifier = OctetString::new([issuer]).ok();
        self.set(&AuthorityKeyIdentifier { key_identifier, ..Default::default() });
    }

    pub(super) fn set<T: AssociatedOid + Encode>(&mut self, value: &T) {
        self.set_der(T::OID, &value.to_der().unwrap());
    }

    pub(super) fn set_der(&mut self, oid: ObjectIdentifier, der: &[u8]) {
        self.remove(oid);
        self.add(oid, false, der);
    }

    pub(super) fn add(&mut self, extn_id: ObjectIdentifier, critical: bool, der: &[u8]) {
        let extension = Extension { extn_id, critical, extn_value: OctetString::new(der).unwrap() };
        self.tbs.extensions.get_or_insert_default().push(extension);
    }

    pub(super) fn remove(&mut self, oid: ObjectIdentifier) {
        let mut extensions = self.tbs.extensions.take().unwrap_or_default();
        extensions.retain(|it| it.extn_id != oid);
        self.tbs.extensions = Some(extensions).filter(|all| !all.is_empty());
    }

    /// Replaces the attributes after the first, which identifies the case.
    pub(super) fn rename(&mut self, name: &str) {
        self.tbs.subject.truncate(1);
        self.tbs.subject.extend(parts(name));
    }

    /// Returns the twin, if there is one, and then this certificate.
    pub(super) fn with_twin(&self) -> Vec<Self> {
        let twin = self.twin.map(|edit| {
            let mut twin = self.clone();
            edit(&mut twin);
            twin
        });
        twin.into_iter().chain([self.clone()]).collect()
    }

    pub(super) fn sign(&self, issuer: &Self) -> CertificateDer<'static> {
        let signer = self.signer.unwrap_or(issuer.key);
        let mut issuer_name = issuer.tbs.subject.clone();
        if self.is_misnamed {
            issuer_name.truncate(1);
        }
        let mut key = public_key(self.key);
        (self.edit_public_key)(&mut key);
        let mut inner = algorithm(signer);
        inner.oid = self.inner_algorithm.unwrap_or(inner.oid);

        let Fields { version, validity, subject, extensions } = &self.tbs;
        let serial_number = 1_u8;
        let mut tbs = Vec::new();
        tbs.extend((*version != Version::V1).then(|| explicit(0, version)));
        tbs.extend([any(&serial_number), any(&inner), any(&issuer_name)]);
        tbs.extend([any(validity), any(subject), any(&key)]);
        tbs.extend(extensions.iter().map(|extensions| explicit(3, extensions)));

        let mut message = encode(&tbs);
        if self.signs_canonical_form {
            message = TbsCertificate::from_der(&message).unwrap().to_der().unwrap();
        }
        let signature = KEYS[signer].sign(&message).unwrap();
        let signature = BitString::new(self.unused_signature_bits, signature).unwrap();
        encode(&vec![any(&tbs), any(&algorithm(signer)), any(&signature)]).into()
    }
}

pub(super) fn parts(name: &str) -> Vec<RelativeDistinguishedName> {
    name.parse::<Name>().unwrap().iter_rdn().cloned().collect()
}

fn any(value: &impl Encode) -> Any {
    Any::from_der(&value.to_der().unwrap()).unwrap()
}

fn explicit(number: u32, value: &impl Encode) -> Any {
    let tag = Tag::ContextSpecific { constructed: true, number: TagNumber(number) };
    Any::new(tag, value.to_der().unwrap()).unwrap()
}

/// Encodes as DER, except for [`EXPLICIT_DEFAULT`].
fn encode(value: &impl Encode) -> Vec<u8> {
    let before_flag = [EXPLICIT_DEFAULT.to_der().unwrap(), vec![1, 1]].concat();
    let mut der = value.to_der().unwrap();
    for at in 0..der.len() {
        if der[..at].ends_with(&before_flag) {
            der[at] = 0;
        }
    }
    der
}

pub(super) fn time(seconds: u64) -> Time {
    UtcTime::from_unix_duration(Duration::from_secs(seconds)).unwrap().into()
}

fn algorithm(key: usize) -> AlgorithmIdentifierOwned {
    let oid = match key {
        ED25519_KEY => ID_ED_25519,
        RSA_KEY => SHA_256_WITH_RSA_ENCRYPTION,
        _ => ECDSA_WITH_SHA_256,
    };
    AlgorithmIdentifierOwned { oid, parameters: (key == RSA_KEY).then(Any::null) }
}

fn public_key(key: usize) -> SubjectPublicKeyInfoOwned {
    SubjectPublicKeyInfoOwned::from_der(&KEYS[key].subject_public_key_info()).unwrap()
}
