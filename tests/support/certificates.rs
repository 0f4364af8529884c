//! Certificate files that a test can replace, as cert-manager does.

use std::{
    fs,
    time::{Duration, Instant},
};

use quorumlock::LockerBuilder;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tempfile::TempDir;

use crate::{futures::eventually_async, timing::LIMIT};

/// The files `ca`, `cert` and `key`. The certificate suits both a client and a server on loopback.
pub struct Certificates(TempDir);

impl Certificates {
    pub fn generate() -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        files.replace();
        files
    }

    /// Replaces all files with those of a new CA.
    pub fn replace(&self) {
        let [ca_key, key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "CA");
        self.write("ca", &ca.self_signed(&ca_key).unwrap().pem());

        let mut leaf = CertificateParams::new(["127.0.0.1", "::1"].map(str::to_owned)).unwrap();
        leaf.distinguished_name.push(DnType::CommonName, "quorumlock");
        self.write("cert", &leaf.signed_by(&key, &Issuer::new(ca, ca_key)).unwrap().pem());
        self.write("key", &key.serialize_pem());
    }

    pub fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub fn write(&self, name: &str, contents: &str) {
        fs::write(self.path("new"), contents).unwrap();
        fs::rename(self.path("new"), self.path(name)).unwrap();
    }

    /// Replaces the files while a client holds a lock. `reload` must make the server accept only the
    /// new ones, and close its connections.
    pub async fn assert_client_follows(&self, client: LockerBuilder, reload: impl FnOnce()) {
        let ttl = Duration::from_mins(1);
        let client = client.ttl(ttl).max_ttl(ttl).renew_every(Duration::from_secs(1));
        let locker = client.connect_timeout(LIMIT).connect().await.unwrap();
        let guard = locker.acquire("held").await.unwrap();

        self.replace();
        reload();
        let expiry = || Instant::now() + guard.remaining();
        let old_expiry = expiry();
        let is_renewed = || expiry() > old_expiry + Duration::from_secs(2);
        eventually_async("a renewal", 2 * LIMIT, is_renewed).await;
        guard.release().await.unwrap();
    }
}

/// Relabels a certificate as X.509 version 1, which invalidates its signature.
pub fn as_version_1(pem: &str) -> String {
    // The first bytes of the signed part are the version. In base64, these are those of 3 and of 1.
    let encodings = [("oAMCAQI", "oAMCAQA"), ("AwIBAg", "AwIBAA"), ("ADAgEC", "ADAgEA")];
    let (new, old) = encodings.into_iter().find(|(new, _)| pem[..60].contains(new)).expect(pem);
    pem.replacen(new, old, 1)
}
