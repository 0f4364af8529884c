//! Maintains the fields of a shared Lease as client-go does.
//!
//! Other electors fail on a Lease that lacks one of them. `acquireTime` and `leaseTransitions`
//! depend on the previous spec, so the latest one is cached, which saves a renewal the read.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};

use crate::lease;

/// The latest known version and spec of each shared Lease.
#[derive(Default)]
pub(crate) struct Specs(Mutex<HashMap<String, (u64, LeaseSpec)>>);

impl Specs {
    pub(crate) fn insert(&self, name: &str, lease: &Lease) {
        if let Ok(version) = lease::version(lease) {
            self.lock().insert(name.to_owned(), (version, lease.spec.clone().unwrap_or_default()));
        }
    }

    pub(crate) fn at(&self, name: &str, version: u64) -> Option<LeaseSpec> {
        self.lock().get(name).filter(|known| known.0 == version).map(|known| known.1.clone())
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, (u64, LeaseSpec)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Completes the spec of a write that replaces `previous`, or creates the Lease.
pub(crate) fn complete(spec: LeaseSpec, previous: Option<&LeaseSpec>) -> LeaseSpec {
    let is_held = spec.holder_identity.is_some();
    let renewed =
        previous.filter(|previous| is_held && previous.holder_identity == spec.holder_identity);
    let is_transition = is_held && previous.is_some() && renewed.is_none();
    let transitions = previous.and_then(|previous| previous.lease_transitions).unwrap_or(0);
    let acquired = renewed.and_then(|renewed| renewed.acquire_time.clone());
    LeaseSpec {
        holder_identity: Some(spec.holder_identity.unwrap_or_default()),
        lease_duration_seconds: if is_held { spec.lease_duration_seconds } else { Some(1) },
        acquire_time: acquired.or_else(|| spec.renew_time.clone()),
        lease_transitions: Some(transitions.saturating_add(is_transition.into())),
        ..spec
    }
}
