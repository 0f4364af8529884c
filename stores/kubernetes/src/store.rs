//! The store and its settings.

use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use k8s_openapi::{
    List,
    api::coordination::v1::{Lease, LeaseSpec},
    jiff::Timestamp,
};
use kube::Client;
use quorumlock::store::{Entry, Health, Probe, Profile, Result, Store, StoreError, Stored};
use serde_json::{Value, json};

use crate::{
    api::{Api, Reply, Verb},
    clock::RenewClock,
    drain::Drain,
    lease,
    names::{Names, PREFIX_LABEL, hashed, prefix_label},
    probe::Prober,
    shared::{self, Specs},
    watch::Watches,
};

const PAGE_SIZE: usize = 100;

/// A [`Store`] on the Leases of one namespace. The [crate documentation](crate) has an example.
#[derive(Clone)]
pub struct KubernetesStore {
    api: Api,
    names: Names,
    skew: Duration,
    clock: Arc<Mutex<RenewClock>>,
    prober: Arc<Prober>,
    specs: Arc<Specs>,
    watches: Watches,
}

impl KubernetesStore {
    /// Creates a store in an existing namespace.
    ///
    /// This sends no request. [`connect`](quorumlock::LockerBuilder::connect) reports an invalid name,
    /// a missing namespace or a missing permission.
    #[must_use]
    pub fn new(client: Client, namespace: impl Into<String>) -> Self {
        Self {
            api: Api { client, namespace: namespace.into(), drain: Drain::default() },
            names: Names::default(),
            skew: Duration::from_secs(1),
            clock: Arc::default(),
            prober: Arc::default(),
            specs: Arc::default(),
            watches: Watches::default(),
        }
    }

    /// Stores the lock named `lock` in the Lease named `lease`, where client-go can compete for it.
    ///
    /// All clients of the lock need this setting, and then exclude each other even if their
    /// [key prefixes](quorumlock::LockerBuilder::key_prefix) differ. The Lease is created if
    /// necessary, and is never garbage collected. Call this once for each shared lock.
    #[must_use]
    pub fn share(mut self, lock: impl Into<String>, lease: impl Into<String>) -> Self {
        self.names.0.insert(lock.into(), lease.into());
        self
    }

    /// Sets the largest difference between the clocks of the cluster's API servers. Defaults to 1 s.
    ///
    /// If the real difference is larger, a client can take a lock before it has expired. A larger
    /// value only delays clients that have not been waiting since the holder's last renewal. The
    /// clocks of clients do not matter. With a single API server and no proxy, zero is safe.
    #[must_use]
    pub fn max_clock_skew(self, skew: Duration) -> Self {
        Self { skew, ..self }
    }

    /// Lists the Leases with hashed names whose keys start with `prefix`.
    async fn scan(&self, prefix: &str) -> Result<Vec<(String, Stored, Lease)>> {
        let value = prefix_label(prefix).map_or_default(|value| format!("%3D{value}"));
        let (mut found, mut token) = (Vec::new(), String::new());
        loop {
            let query =
                format!("labelSelector={PREFIX_LABEL}{value}&limit={PAGE_SIZE}&continue={token}");
            let page = self.prober.observe(self.api.call(Verb::List, None, &query).await)?;
            let Reply::<List<Lease>> { body, date } =
                page.ok_or_else(|| StoreError::unavailable("the API server serves no Leases"))?;
            for lease in body.items {
                if let Some(key) = lease::hashed_key(&lease).filter(|key| key.starts_with(prefix)) {
                    found.push((key.to_owned(), lease::decode(&lease, date, self.skew)?, lease));
                }
            }
            // The token is URL-safe base64.
            token = body.metadata.continue_.unwrap_or_default();
            if token.is_empty() {
                return Ok(found);
            }
        }
    }

    async fn delete_lease(&self, name: &str, expected: u64) -> Result<bool> {
        let options = json!({ "preconditions": { "resourceVersion": expected.to_string() } });
        let reply = self.api.call::<Value>(Verb::Delete(&options), Some(name), "").await;
        Ok(self.prober.observe(reply)?.is_some())
    }

    /// Sends a request whose response is the Lease of `key`.
    async fn call(&self, verb: Verb<'_>, key: &str, query: &str) -> Result<Option<Reply<Lease>>> {
        let name = self.names.of(key);
        let name = (!matches!(verb, Verb::Create(_))).then_some(&*name);
        let reply = self.prober.observe(self.api.call(verb, name, query).await)?;
        if let Some((name, reply)) = self.names.shared(key).zip(reply.as_ref()) {
            self.specs.insert(name, &reply.body);
        }
        Ok(reply)
    }

    /// Returns the spec of a shared Lease, or `None` if it no longer has this version.
    async fn spec_at(&self, key: &str, version: u64) -> Result<Option<LeaseSpec>> {
        if let Some(spec) = self.specs.at(&self.names.of(key), version) {
            return Ok(Some(spec));
        }
        let Some(Reply { body, .. }) = self.call(Verb::Get, key, "").await? else {
            return Ok(None);
        };
        Ok((lease::version(&body)? == version).then(|| body.spec.unwrap_or_default()))
    }

    fn renew_time(&self) -> Timestamp {
        let mut clock = self.clock.lock().unwrap_or_else(PoisonError::into_inner);
        clock.next(Timestamp::now(), Instant::now())
    }
}

impl Store for KubernetesStore {
    async fn get(&self, key: &str) -> Result<Option<Stored>> {
        // Without a `resourceVersion` parameter, the read is linearizable.
        let reply = self.call(Verb::Get, key, "").await?;
        reply.map(|Reply { body, date }| lease::decode(&body, date, self.skew)).transpose()
    }

    async fn put(&self, key: &str, expected: Option<u64>, entry: &Entry) -> Result<Option<u64>> {
        let (is_shared, mut previous) = (self.names.shared(key).is_some(), None);
        if let Some(version) = expected.filter(|_| is_shared) {
            let Some(spec) = self.spec_at(key, version).await? else { return Ok(None) };
            previous = Some(spec);
        }
        let spec = lease::spec(entry, self.renew_time());
        let spec = if is_shared { shared::complete(spec, previous.as_ref()) } else { spec };
        let body = lease::encode(&self.names.of(key), key, expected, entry, &spec);
        let verb = if expected.is_some() { Verb::Patch(&body) } else { Verb::Create(&body) };
        let reply = self.call(verb, key, "fieldManager=quorumlock").await?;
        reply.map(|reply| lease::version(&reply.body)).transpose()
    }

    async fn delete(&self, key: &str, expected: u64) -> Result<bool> {
        self.delete_lease(&self.names.of(key), expected).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<(String, Stored)>> {
        let hashed = self.scan(prefix).await?.into_iter().map(|(key, stored, _)| (key, stored));
        let mut entries: Vec<_> =
            hashed.filter(|(key, _)| self.names.shared(key).is_none()).collect();
        for key in self.names.shared_keys(prefix) {
            entries.extend(self.get(&key).await?.map(|stored| (key, stored)));
        }
        Ok(entries)
    }

    async fn changed(&self, key: &str, seen: Option<u64>) {
        self.watches.changed(&self.api, self.names.of(key), seen).await;
    }

    async fn sweep(&self, prefix: &str) -> Result<()> {
        let mut result = Ok(());
        for (key, stored, lease) in self.scan(prefix).await? {
            if stored.remaining().is_zero() && lease::own_entry(&lease).is_some() {
                // An admission policy can protect one Lease, which must not block the others.
                let deleted = self.delete_lease(&hashed(&key), stored.version).await;
                result = result.and(deleted.map(drop));
            }
        }
        result
    }

    async fn probe(&self, probe: &Probe) -> Result<Health> {
        self.names.check()?;
        self.prober.probe(&self.api, &self.names, probe).await
    }

    fn profile(&self) -> Profile {
        let mut profile = Profile::new(format!("kubernetes/{}", self.api.namespace));
        profile.age_error = lease::age_error(self.skew);
        profile.has_notifications = true;
        profile
    }

    async fn close(&self) {
        self.watches.close();
    }
}

impl fmt::Debug for KubernetesStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KubernetesStore")
            .field("namespace", &self.api.namespace)
            .field("shared", &self.names.0)
            .field("max_clock_skew", &self.skew)
            .finish_non_exhaustive()
    }
}
