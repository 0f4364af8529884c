//! Checks that two URLs with the same cluster ID share their data.
//!
//! etcd derives its IDs from the peer URLs and the cluster token, so two default installations have the same cluster and
//! member ID. Such twins look like two addresses of one member, or like a member and its proxy.
//!
//! 1. [`are_revisions_ordered`] only reads, and detects separate servers unless their revisions are equal.
//! 2. [`compare_by_lease`] is conclusive, and precedes a client's first lock.
//! 3. [`are_logs_ordered`] takes its place in a diagnosis, which must not store anything.

use std::sync::Arc;

use etcd_client::{Client, Error, LeaseGrantOptions, Txn};
use futures::future::join_all;
use tokio::time::timeout;

use super::{
    cluster::{Conflict, Relation, Reply},
    lease::random_id,
    member::{Member, NOT_FOUND, none_if},
    timing::HEDGE_DELAY,
};

/// The TTL in seconds of the lease that a comparison grants and revokes.
const LEASE_TTL: i64 = 10;

/// Compares `member` with its twins, and with the members that were separate from it. Records the results.
pub(super) async fn compare_twins(
    member: &Member,
    all: &[Arc<Member>],
    key: &str,
    may_write: bool,
) {
    let comparisons = all.iter().map(|other| async move {
        if let Some(relation) = compare(member, other, key, may_write).await {
            member.cluster_ids.relate(&member.name, &other.name, relation);
        }
    });
    join_all(comparisons).await;
}

/// Returns `None` if there is nothing new to record.
async fn compare(a: &Member, b: &Member, key: &str, may_write: bool) -> Option<Relation> {
    let known = a.cluster_ids.relation(&a.name, &b.name);
    if !a.cluster_ids.are_twins(&a.name, &b.name) && known != Some(Relation::Separate) {
        return None;
    }

    if !are_revisions_ordered(a, b, key).await? {
        Some(Relation::Separate)
    } else if !may_write {
        Some(Relation::Plausible)
    } else if known == Some(Relation::Shared) {
        None
    } else {
        compare_by_lease(a, b).await
    }
}

/// Compares all pairs of members. `write` must leave the keys unchanged.
pub(super) async fn find_separate(all: &[Arc<Member>], key: &str, write: &Txn) -> Option<Conflict> {
    let earlier = |(index, b)| all.iter().take(index).map(move |a| (a, b));
    let pairs = all.iter().enumerate().flat_map(earlier);
    let comparisons = pairs.map(|(a, b): (&Arc<Member>, &Arc<Member>)| async move {
        let mut is_ordered = are_revisions_ordered(a, b, key).await?;
        if is_ordered && a.cluster_ids.are_twins(&a.name, &b.name) {
            is_ordered = are_logs_ordered(a, b, write).await?;
        }
        (!is_ordered).then(|| Conflict::separate(&a.name, &b.name))
    });
    join_all(comparisons).await.into_iter().flatten().next()
}

/// Returns `None` if the request fails or is slow, which leaves the comparison without a result.
async fn request<T: Reply, F: Future<Output = Result<T, Error>>>(
    member: &Member,
    call: impl Fn(Arc<Client>) -> F,
) -> Option<T> {
    timeout(HEDGE_DELAY, Box::pin(member.call(&call))).await.ok()?.ok()
}

/// Consecutive linearizable reads never return a decreasing revision, on any members of one cluster.
async fn are_revisions_ordered(a: &Member, b: &Member, key: &str) -> Option<bool> {
    let mut revisions = Vec::new();
    for member in [a, b, a] {
        let read = |client: Arc<Client>| async move { client.kv_client().get(key, None).await };
        revisions.push(request(member, read).await?.header()?.revision());
    }
    Some(revisions.is_sorted())
}

/// One member's Raft index never decreases. A write raises it even if no key changes, so separate servers cannot have
/// equal indexes both before and after it.
async fn are_logs_ordered(a: &Member, b: &Member, write: &Txn) -> Option<bool> {
    let mut statuses = Vec::new();
    for (member, is_after_write) in [(a, false), (b, false), (a, false), (a, true), (b, false)] {
        if is_after_write {
            let send =
                |client: Arc<Client>| async move { client.kv_client().txn(write.clone()).await };
            request(member, send).await?;
        }
        let read = |client: Arc<Client>| async move { client.maintenance_client().status().await };
        let status = request(member, read).await?;
        statuses.push((status.header()?.member_id(), status.raft_index()));
    }

    // A proxy may forward each request to another member.
    let (first_id, _) = statuses.first()?;
    statuses.iter().all(|(id, _)| id == first_id).then(|| statuses.is_sorted())
}

/// Grants a lease through `a` and revokes it through `b`.
async fn compare_by_lease(a: &Member, b: &Member) -> Option<Relation> {
    // Twins could generate the same ID.
    let id = random_id();
    let grant = |client: Arc<Client>| async move {
        client.lease_client().grant(LEASE_TTL, Some(LeaseGrantOptions::new().with_id(id))).await
    };
    request(a, grant).await?;

    let revoke = |client: Arc<Client>| async move {
        none_if(client.lease_client().revoke(id).await, NOT_FOUND)
    };
    if request(b, revoke).await?.is_some() {
        return Some(Relation::Shared);
    }
    // The lease may have expired in the meantime.
    request(a, revoke).await?.map(|_| Relation::Separate)
}
