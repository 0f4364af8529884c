//! Converts between entries and Leases.
//!
//! The spec holds the fields that client-go reads, and annotations hold the key, the exact TTL and
//! the data. client-go preserves annotations when it takes a Lease over, so they only count while
//! their checksum matches the spec.
//!
//! The checksum covers the entry's holder, which is absent where a released shared Lease has an empty
//! one.

use std::time::Duration;

use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, MicroTime},
    jiff::Timestamp,
};
use quorumlock::store::{Entry, Result, StoreError, Stored};
use serde_json::{Value, json};

use crate::names::{PREFIX_LABEL, digest, hashed, prefix_label};

const KEY: &str = "quorumlock/key";
const TTL: &str = "quorumlock/ttl-ms";
const DATA: &str = "quorumlock/data";
const CHECKSUM: &str = "quorumlock/spec-checksum";

/// The resolution of the `Date` header and of the times in `managedFields`.
const ROUNDING: Duration = Duration::from_secs(1);
/// The TTL of a foreign Lease that states no duration.
const UNLIMITED: Duration = Duration::from_hours(100 * 365 * 24);

/// Returns the fields that every Lease has.
pub(crate) fn spec(entry: &Entry, now: Timestamp) -> LeaseSpec {
    // client-go misses a renewal within the same second as the previous one, so it needs 1 s more.
    let seconds = entry.ttl.as_millis().div_ceil(1_000).saturating_add(1);
    LeaseSpec {
        holder_identity: entry.holder.clone(),
        lease_duration_seconds: Some(seconds.try_into().unwrap_or(i32::MAX)),
        renew_time: Some(MicroTime(now)),
        ..LeaseSpec::default()
    }
}

/// Returns a body that serves both to create a Lease and as a merge patch.
pub(crate) fn encode(
    name: &str,
    key: &str,
    expected: Option<u64>,
    entry: &Entry,
    spec: &LeaseSpec,
) -> Value {
    let label = (name == hashed(key)).then(|| prefix_label(key).unwrap_or_default());
    // In a merge patch, only an explicit null removes the previous holder's value.
    let mut fields = json!(spec);
    if let Some(fields) = fields.as_object_mut() {
        for field in ["holderIdentity", "acquireTime"] {
            fields.entry(field).or_insert(Value::Null);
        }
    }
    json!({
        "metadata": {
            "name": name,
            "resourceVersion": expected.map(|version| version.to_string()),
            "labels": label.map_or_else(|| json!({}), |label| json!({ PREFIX_LABEL: label })),
            "annotations": {
                KEY: key,
                TTL: entry.ttl.as_millis().to_string(),
                DATA: entry.data,
                CHECKSUM: checksum(entry.holder.as_deref(), spec),
            },
        },
        "spec": fields,
    })
}

/// Decodes a Lease from a response with this `date`.
pub(crate) fn decode(lease: &Lease, date: Option<Timestamp>, skew: Duration) -> Result<Stored> {
    let entry = own_entry(lease).unwrap_or_else(|| {
        let spec = lease.spec.clone().unwrap_or_default();
        let seconds = spec.lease_duration_seconds.and_then(|seconds| seconds.try_into().ok());
        let holder = spec.holder_identity.filter(|holder| !holder.is_empty());
        Entry::new(holder, seconds.map_or(UNLIMITED, Duration::from_secs), "")
    });
    // `renewTime` is on the writer's clock, whereas the API server sets these times.
    let managers = lease.metadata.managed_fields.iter().flatten();
    let written = managers.filter_map(spec_write_time).max();
    let elapsed = date.zip(written).map(|(date, written)| date.duration_since(written));
    let elapsed = elapsed.and_then(|elapsed| Duration::try_from(elapsed).ok()).unwrap_or_default();
    Ok(Stored::new(entry, version(lease)?, elapsed.saturating_sub(ROUNDING).saturating_sub(skew)))
}

/// Both times are rounded down, and the real skew can add to the allowance for it.
pub(crate) fn age_error(skew: Duration) -> Duration {
    ROUNDING.saturating_add(skew).saturating_mul(2)
}

/// Returns the entry, unless another library wrote the spec last.
pub(crate) fn own_entry(lease: &Lease) -> Option<Entry> {
    let (spec, annotations) = (lease.spec.as_ref()?, lease.metadata.annotations.as_ref()?);
    let (stated, holder) = (annotations.get(CHECKSUM)?, spec.holder_identity.as_deref());
    let holders = [holder, holder.filter(|holder| !holder.is_empty())];
    let holder = holders.into_iter().find(|holder| *stated == checksum(*holder, spec))?;
    let ttl = Duration::from_millis(annotations.get(TTL)?.parse().ok()?);
    Some(Entry::new(holder.map(str::to_owned), ttl, annotations.get(DATA)?))
}

/// Returns the key of a Lease that is named after it, which excludes shared Leases and copies.
pub(crate) fn hashed_key(lease: &Lease) -> Option<&str> {
    let key = lease.metadata.annotations.as_ref()?.get(KEY)?;
    (lease.metadata.name == Some(hashed(key))).then_some(key)
}

pub(crate) fn version(lease: &Lease) -> Result<u64> {
    let text = lease.metadata.resource_version.as_deref().unwrap_or_default();
    text.parse().map_err(|_| {
        StoreError::unavailable(format!("the resourceVersion {text:?} of a Lease is not a number"))
    })
}

/// Ignores a manager that only owns metadata, because editing a label does not renew a Lease.
fn spec_write_time(manager: &ManagedFieldsEntry) -> Option<Timestamp> {
    manager.fields_v1.as_ref()?.0.get("f:spec")?;
    Some(manager.time.as_ref()?.0)
}

fn checksum(holder: Option<&str>, spec: &LeaseSpec) -> String {
    digest(&json!([holder, spec.lease_duration_seconds, spec.renew_time]).to_string())
}
