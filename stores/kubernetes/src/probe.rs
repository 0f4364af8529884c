//! Checks that the API server would accept each kind of request, without changing anything.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use futures_util::future::{join, join_all};
use k8s_openapi::jiff::Timestamp;
use quorumlock::store::{Entry, Health, Probe, Result, StoreError};
use serde_json::{Value, json};

use crate::{
    api::{Api, Verb},
    lease,
    names::{Names, hashed},
};

/// How long a full check remains valid. Until then, a probe is a single read.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// Earlier servers do not update the time in `managedFields` at a renewal, so held locks look expired.
const MIN_VERSION: (u32, u32) = (1, 25);

#[derive(Default)]
pub(crate) struct Prober(Mutex<State>);

#[derive(Default)]
struct State {
    passed: Option<Passed>,
    /// The index of the request that failed the latest check.
    failed: Option<usize>,
}

#[derive(Clone)]
struct Passed {
    at: Instant,
    is_read_only: bool,
    health: Health,
}

impl Prober {
    pub(crate) async fn probe(&self, api: &Api, names: &Names, probe: &Probe) -> Result<Health> {
        let key = format!("{}probe/", probe.prefix);
        let name = hashed(&key);
        let passed = self.state().passed.clone();
        if let Some(passed) = passed
            && passed.at.elapsed() < CHECK_INTERVAL
            && (probe.is_read_only || !passed.is_read_only)
        {
            self.observe(api.call::<Value>(Verb::Get, Some(&name), "").await)?;
            return Ok(passed.health);
        }
        let selector = format!("fieldSelector=metadata.name%3D{name}");
        let watch = format!("watch=1&resourceVersion=0&{selector}");
        let entry = Entry::new(None, CHECK_INTERVAL, "");
        let create =
            lease::encode(&name, &key, None, &entry, &lease::spec(&entry, Timestamp::now()));
        let (patch, delete) = (json!({}), json!({ "dryRun": ["All"] }));
        let mut checks = vec![(Verb::Get, Some(&*name), ""), (Verb::List, None, &*selector)];
        if !probe.is_read_only {
            // The dry run of a creation also covers the namespace, quotas and admission. A patch or
            // deletion only reaches admission if the Lease exists, which only a shared one may.
            let patched = names.0.values().next().unwrap_or(&name);
            checks.extend([
                (Verb::Create(&create), None, "dryRun=All"),
                (Verb::Patch(&patch), Some(&**patched), "dryRun=All"),
                (Verb::Delete(&delete), Some(&*name), ""),
                (Verb::Watch, None, &*watch),
            ]);
        }
        // While a failure lasts, a probe costs the server only the request that detected it.
        let failed = self.state().failed.take();
        if let Some((index, check)) = failed.and_then(|index| Some((index, checks.get(index)?))) {
            self.record(index, send(api, *check).await)?;
        }
        // The requests are concurrent, because they share the time limit of a single call.
        let mut requests = Vec::new();
        for check in checks {
            requests.push(send(api, check));
        }
        let (results, version) = join(join_all(requests), api.version()).await;
        for (index, result) in results.into_iter().enumerate() {
            self.record(index, result)?;
        }
        let version = version?;
        check_version(&version)?;
        let mut health = Health::default();
        health.version = Some(version);
        let passed = Passed { at: Instant::now(), is_read_only: probe.is_read_only, health };
        Ok(self.state().passed.insert(passed).health.clone())
    }

    /// Makes the next probe a full check if a call has failed, unless the server needs fewer requests.
    pub(crate) fn observe<T>(&self, result: Result<T>) -> Result<T> {
        if !matches!(result, Ok(_) | Err(StoreError::Throttled(..))) {
            self.state().passed = None;
        }
        result
    }

    fn record(&self, index: usize, result: Result<()>) -> Result<()> {
        result.inspect_err(|_| *self.state() = State { passed: None, failed: Some(index) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Accepts a supported version, such as `v1.25.3-eks-7709a84`.
fn check_version(version: &str) -> Result<()> {
    let mut numbers = version.trim_start_matches('v').split('.').map(|part| part.parse().ok());
    let major = numbers.next().flatten();
    let minor = numbers.next().flatten();
    if major.zip(minor) >= Some(MIN_VERSION) {
        return Ok(());
    }
    Err(StoreError::rejected(format!(
        "the API server has the version {version:?}, but locks need Kubernetes 1.25 or later"
    )))
}

async fn send(api: &Api, (verb, name, query): (Verb<'_>, Option<&str>, &str)) -> Result<()> {
    match verb {
        Verb::Watch => api.open(verb, name, query).await.map(drop),
        _ => api.call::<Value>(verb, name, query).await.map(drop),
    }
}
