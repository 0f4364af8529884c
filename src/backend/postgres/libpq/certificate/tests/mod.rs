#![allow(
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    reason = "positions in short chains"
)]

mod draft;
mod edits;
mod openssl;

use rcgen::{
    BasicConstraints::{Constrained, Unconstrained},
    CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};

use super::{super::verifier, *};
use crate::backend::postgres::libpq::RootSource;

type Edit = fn(&mut [CertificateParams; 3]);

/// Verifies a root, an intermediate and a leaf with the common name `*.db.test`, after `edit` has changed them.
fn verify(host: &str, has_other_root: bool, edit: Edit) -> Result<(), CertificateError> {
    let mut params = ["root", "intermediate", "*.db.test"].map(|name| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(Unconstrained);
        params
    });
    edit(&mut params);
    let keys = [(); 4].map(|()| KeyPair::generate().unwrap());
    let ([root, middle, leaf], [root_key, middle_key, leaf_key, other_key]) = (&params, &keys);
    let trusted = root.self_signed(if has_other_root { other_key } else { root_key }).unwrap();
    let leaf = leaf.signed_by(leaf_key, &Issuer::from_params(middle, middle_key)).unwrap();
    let middle = middle.signed_by(middle_key, &Issuer::from_params(root, root_key)).unwrap();
    let certificates = [middle.into(), trusted.into()];
    let verify = |intermediates, roots| {
        let algorithms = crate::types::tls::provider().signature_verification_algorithms.all;
        Chain { intermediates, roots, now: UnixTime::now(), algorithms }
            .verify(leaf.der(), Some(&host.try_into().unwrap()))
    };
    let (middle, root) = certificates.split_at(1);
    let result = verify(middle, root);
    assert_eq!(verify(&[], &certificates), result, "with the intermediate in the bundle");
    assert!(verify(root, middle).is_err(), "with only the intermediate in the bundle");
    result
}

/// `bits` is 0x80 for a client, and 0x40 for a server.
fn ns_cert_type(bits: u8) -> Vec<CustomExtension> {
    vec![CustomExtension::from_oid_content(&[2, 16, 840, 1, 113_730, 1, 1], vec![3, 2, 6, bits])]
}

#[test]
fn wildcard_common_name_does_not_escape_name_constraints() {
    let constrained: Edit = |[root, _, leaf]| {
        leaf.is_ca = IsCa::NoCa;
        root.name_constraints = Some(rcgen::NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("other.test".to_owned())],
            excluded_subtrees: Vec::new(),
        });
    };
    assert_eq!(verify("a.db.test", false, constrained), Err(CertificateError::UnknownIssuer));
}

#[test]
fn chain_is_refused_for_each_defect() {
    assert_eq!(verify("a.DB.test", false, |_| {}), Ok(()));
    assert_eq!(verify("a.db.test", true, |_| {}), Err(CertificateError::UnknownIssuer));
    for host in ["db.test", "a.b.db.test", "a.db.example"] {
        assert_eq!(verify(host, false, |_| {}), Err(CertificateError::NotValidForName));
    }
    let for_servers: Edit = |[.., leaf]| {
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.custom_extensions = ns_cert_type(0x40);
    };
    assert_eq!(verify("a.db.test", false, for_servers), Ok(()));
    let defects: [Edit; 13] = [
        |[.., leaf]| leaf.key_usages = vec![KeyUsagePurpose::KeyCertSign],
        |[.., leaf]| leaf.custom_extensions = ns_cert_type(0x80),
        |[root, ..]| root.not_after = date_time_ymd(2001, 1, 1),
        |[.., leaf]| leaf.not_after = date_time_ymd(2001, 1, 1),
        |[.., leaf]| leaf.not_before = date_time_ymd(3001, 1, 1),
        |[.., leaf]| leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
        |[.., leaf]| {
            leaf.subject_alt_names = vec![rcgen::SanType::DnsName("b".try_into().unwrap())];
        },
        |[_, middle, _]| middle.not_after = date_time_ymd(2001, 1, 1),
        |[_, middle, _]| middle.is_ca = IsCa::NoCa,
        |[_, middle, _]| middle.is_ca = IsCa::ExplicitNoCa,
        |[_, middle, _]| middle.key_usages = vec![KeyUsagePurpose::DigitalSignature],
        |[root, ..]| root.is_ca = IsCa::Ca(Constrained(0)),
        |[root, ..]| {
            root.name_constraints = Some(rcgen::NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName("other.test".to_owned())],
                excluded_subtrees: Vec::new(),
            });
        },
    ];
    for (index, defect) in defects.into_iter().enumerate() {
        assert!(verify("a.db.test", false, defect).is_err(), "defect {index}");
    }
}
