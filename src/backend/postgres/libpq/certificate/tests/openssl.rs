//! Compares the verification of generated chains with `openssl verify`. `SEED` selects other random chains.
//!
//! Host names are not compared, because libpq checks them without OpenSSL.

use std::{collections::HashSet, env, fs, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use rustls::client::danger::ServerCertVerifier;
use rustls_pki_types::{CertificateDer, UnixTime};

use super::{
    Chain, RootSource,
    draft::{Draft, NOW, openssl},
    edits::{
        ADDRESSES, CONSTRAINTS, EMAIL_CONSTRAINTS, Edit, HARMLESS, INVALID_SUBJECTS,
        MERGED_AUTHORITY, NAMES, ROOT_TWINS, SHORTCUT, SUSPECT, v1,
    },
    verifier::{Trust, verifier},
};

const V1: Edit = ("v1", v1);

/// A valid chain of `length` certificates, and edits by position. The server is at 0.
struct Case {
    length: usize,
    has_key_identifiers: bool,
    edits: Vec<(usize, Edit)>,
}

struct Certificates {
    leaf: CertificateDer<'static>,
    sent: Vec<CertificateDer<'static>>,
    bundle: Vec<CertificateDer<'static>>,
}

impl Case {
    fn new(length: usize, edits: &[(usize, Edit)]) -> Self {
        Self { length, has_key_identifiers: false, edits: edits.to_vec() }
    }

    fn describe(&self) -> String {
        let Self { length, has_key_identifiers, edits } = self;
        let edits: Vec<_> = edits.iter().map(|(position, (name, _))| (position, name)).collect();
        format!("length {length}, key identifiers: {has_key_identifiers}, {edits:?}")
    }

    fn build(&self, index: usize) -> Certificates {
        let issuer = |position: usize| (position + 1).min(self.length - 1);
        let mut drafts: Vec<_> =
            (0..self.length).map(|at| Draft::new(index, at, self.length)).collect();
        for (at, draft) in drafts.iter_mut().enumerate().filter(|_| self.has_key_identifiers) {
            draft.identify(at.try_into().unwrap(), issuer(at).try_into().unwrap());
        }
        for (at, (_, edit)) in &self.edits {
            edit(&mut drafts[*at]);
        }
        for at in (0..self.length).rev() {
            if drafts[at].has_issuers_name {
                drafts[at].tbs.subject = drafts[issuer(at)].tbs.subject.clone();
            }
        }
        let (mut leaf, mut sent, mut bundle) = (None, Vec::new(), Vec::new());
        for (at, draft) in drafts.iter().enumerate() {
            for draft in draft.with_twin() {
                let signed = draft.sign(&drafts[issuer(at)]);
                if at == 0 {
                    leaf = Some(signed.clone());
                } else if draft.is_sent {
                    sent.push(signed.clone());
                }
                if draft.is_bundled {
                    bundle.push(signed);
                }
            }
        }
        Certificates { leaf: leaf.unwrap(), sent, bundle }
    }
}

impl Certificates {
    /// Tries both ways to reach `Chain`: after rustls has refused a chain, and with roots from the environment.
    fn is_accepted(&self) -> bool {
        let Self { leaf, sent, bundle } = self;
        let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW));
        let chain = Chain {
            intermediates: sent,
            roots: bundle,
            now,
            algorithms: crate::types::tls::provider().signature_verification_algorithms.all,
        };
        chain.verify(leaf, None).is_ok() || {
            let system = rustls::RootCertStore::empty();
            let trust =
                Trust { system, checks_name: false, source: RootSource::Variable, has_crl: false };
            let name = "a.db.test".try_into().unwrap();
            verifier(Some(&trust), Some(pem(bundle).as_bytes()))
                .is_ok_and(|it| it.verify_server_cert(leaf, sent, &name, &[], now).is_ok())
        }
    }
}

fn pem<'a>(all: impl IntoIterator<Item = &'a CertificateDer<'static>>) -> String {
    let mut text = String::new();
    for certificate in all {
        text.push_str("-----BEGIN CERTIFICATE-----\n");
        for line in certificate.chunks(48) {
            text.extend(line.chunks(3).flat_map(base64).chain(['\n']));
        }
        text.push_str("-----END CERTIFICATE-----\n");
    }
    text
}

/// Encodes up to three bytes.
fn base64(bytes: &[u8]) -> [char; 4] {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let bits = (0..3).fold(0, |bits, at| (bits << 8) | usize::from(*bytes.get(at).unwrap_or(&0)));
    std::array::from_fn(|at| {
        if at > bytes.len() { '=' } else { DIGITS[(bits >> (18 - 6 * at)) % 64].into() }
    })
}

/// Returns whether OpenSSL accepts each chain, with the settings of a TLS client. One process verifies them all.
fn openssl_accepts(chains: &[Certificates]) -> Vec<bool> {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| fs::write(directory.path().join(name), text).unwrap();
    write("bundle", pem(chains.iter().flat_map(|it| &it.bundle)));
    write("sent", pem(chains.iter().flat_map(|it| &it.sent)));
    let names: Vec<_> = (0..chains.len()).map(|index| index.to_string()).collect();
    for (name, chain) in names.iter().zip(chains) {
        write(name, pem([&chain.leaf]));
    }
    let output = openssl(|command| {
        command
            .args([
                "verify",
                "-purpose",
                "sslserver",
                "-verify_name",
                "ssl_server",
                "-auth_level",
                "2",
            ])
            .args(["-attime", &NOW.to_string(), "-no-CApath", "-no-CAstore"])
            .args(["-CAfile", "bundle", "-untrusted", "sent"])
            .args(&names)
            .current_dir(&directory)
    });
    let stdout = String::from_utf8_lossy(&output.stdout);
    let accepted: HashSet<_> = stdout.lines().filter_map(|it| it.strip_suffix(": OK")).collect();
    assert!(
        !accepted.is_empty(),
        "`openssl verify` failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    names.iter().map(|name| accepted.contains(name.as_str())).collect()
}

/// Panics if only OpenSSL refuses a chain. Returns the cases that are refused.
fn compare(cases: &[Case]) -> Vec<String> {
    let chains: Vec<_> = cases.iter().enumerate().map(|(index, case)| case.build(index)).collect();
    let (mut refused, mut wrong) = (Vec::new(), Vec::new());
    for ((case, chain), is_valid) in cases.iter().zip(&chains).zip(openssl_accepts(&chains)) {
        if !chain.is_accepted() {
            refused.push(case.describe());
        } else if !is_valid {
            wrong.push(case.describe());
        }
    }
    assert!(wrong.is_empty(), "accepted, but refused by OpenSSL:\n{}", wrong.join("\n"));
    refused
}

fn assert_mixed(cases: &[Case]) {
    let percent = 100 * compare(cases).len() / cases.len();
    assert!((20..=85).contains(&percent), "{percent}% of the chains are refused");
}

fn at_each_position(length: usize, edits: &[Edit]) -> impl Iterator<Item = Case> {
    edits.iter().flat_map(move |edit| (0..length).map(move |at| Case::new(length, &[(at, *edit)])))
}

#[test]
fn valid_chains_are_accepted_as_by_openssl() {
    let mut cases: Vec<_> =
        [1, 3].into_iter().flat_map(|length| at_each_position(length, HARMLESS)).collect();
    for length in 1..=4 {
        cases.push(Case { has_key_identifiers: true, ..Case::new(length, &[]) });
        cases.push(Case::new(length, &[(0, V1)]));
        cases.push(Case::new(length, &[(0, V1), (length - 1, V1)]));
    }
    let permits_host = (1, CONSTRAINTS[0]);
    cases.push(Case::new(2, &[permits_host]));
    cases.push(Case::new(2, &[permits_host, (0, NAMES[0])]));
    cases.extend(ROOT_TWINS.iter().map(|twin| Case::new(2, &[permits_host, (1, *twin)])));
    assert_eq!(compare(&cases), [""; 0]);
}

#[test]
fn defects_are_refused_as_by_openssl() {
    let mut cases: Vec<_> =
        [1, 3].into_iter().flat_map(|length| at_each_position(length, SUSPECT)).collect();
    let identified: Edit = ("other key identifiers", |it| it.identify(7, 7));
    cases.push(Case { has_key_identifiers: true, ..Case::new(2, &[(1, identified)]) });
    let bundled: Edit = ("bundled", |it| it.is_bundled = true);
    let unbundled: Edit = ("not bundled", |it| it.is_bundled = false);
    cases.push(Case::new(3, &[(1, bundled), (2, unbundled)]));
    cases.push(Case::new(4, &[(1, bundled)]));
    cases.push(Case::new(
        2,
        &[(1, ("server's name in upper case", |it| it.rename("CN=A.DB.TEST")))],
    ));
    cases.push(Case::new(3, &[(1, V1), (1, bundled)]));
    cases.push(Case::new(2, &MERGED_AUTHORITY));
    cases.extend(INVALID_SUBJECTS.iter().map(|subject| Case::new(2, &[(0, *subject)])));
    assert_mixed(&cases);
}

#[test]
fn name_constraints_are_enforced_as_by_openssl() {
    let mut cases: Vec<_> = at_each_position(3, CONSTRAINTS).collect();
    for (constraint, name) in
        CONSTRAINTS.iter().flat_map(|it| NAMES.iter().map(move |name| (*it, *name)))
    {
        cases.push(Case::new(2, &[(1, constraint), (0, name)]));
        cases.push(Case::new(3, &[(2, constraint), (1, name)]));
    }
    for length in [4, 5] {
        let edits = [SHORTCUT[0], SHORTCUT[1], (length - 1, CONSTRAINTS[0])];
        cases.push(Case { has_key_identifiers: true, ..Case::new(length, &edits) });
    }
    let nul: Edit = ("NUL in an address", |it| it.rename("1.2.840.113549.1.9.1=#1603004062"));
    cases.push(Case::new(2, &[(1, EMAIL_CONSTRAINTS[3]), (0, nul)]));
    assert_mixed(&cases);
}

#[test]
fn subject_addresses_are_matched_as_by_openssl() {
    let mut cases = Vec::new();
    for constraint in EMAIL_CONSTRAINTS {
        for address in at_each_position(2, ADDRESSES) {
            cases.push(Case::new(3, &[(2, *constraint), address.edits[0]]));
        }
    }
    let chains: Vec<_> = cases.iter().enumerate().map(|(index, case)| case.build(index)).collect();
    for ((case, chain), is_valid) in cases.iter().zip(&chains).zip(openssl_accepts(&chains)) {
        assert_eq!(chain.is_accepted(), is_valid, "{}", case.describe());
    }
}

#[test]
fn random_chains_are_refused_as_by_openssl() {
    let mut rng =
        StdRng::seed_from_u64(env::var("SEED").map_or_default(|seed| seed.parse().unwrap()));
    let mut case = || {
        let length = rng.random_range(1..=4);
        let edits = (0..rng.random_range(2..=5)).map(|_| {
            let kind = [HARMLESS, HARMLESS, HARMLESS, SUSPECT, SUSPECT, CONSTRAINTS, NAMES]
                .choose(&mut rng)
                .copied();
            (rng.random_range(0..length), *kind.unwrap().choose(&mut rng).unwrap())
        });
        Case { length, edits: edits.collect(), has_key_identifiers: rng.random() }
    };
    assert_mixed(&(0..250).map(|_| case()).collect::<Vec<_>>());
}
