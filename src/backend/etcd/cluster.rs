//! Checks that all URLs belong to one cluster, because separate clusters would each grant the same lock.
//!
//! Every reply carries its cluster's ID. The client cannot know which cluster other clients use, so it uses none while
//! the latest IDs of two members differ, or a [comparison](super::comparison) has shown that they do not share their data.
//!
//! A member keeps its ID while it is unreachable, unless another member has left that cluster since its last reply. The
//! cluster was then rebuilt, and the member may never return.
//!
//! While the client uses no cluster, it sends only probes and discards the replies to other
//! requests.

use std::collections::BTreeMap;

use etcd_client::{
    AlarmResponse, DeleteResponse, GetResponse, LeaseGrantResponse, LeaseKeepAliveResponse,
    LeaseRevokeResponse, LeaseTimeToLiveResponse, ResponseHeader, StatusResponse, TxnResponse,
    WatchStream,
};

use crate::{
    runtime::{Moment, watch},
    types::NodeName,
};

/// The latest IDs of each member that has replied.
#[derive(Default)]
pub(super) struct ClusterIds(watch::Sender<State>);

#[derive(Default)]
struct State {
    members: BTreeMap<NodeName, Observed>,
    /// The result of the latest comparison of each [`pair`].
    relations: BTreeMap<(NodeName, NodeName), Relation>,
    /// The Raft term in the latest reply.
    raft_term: u64,
}

#[derive(Clone, Copy, PartialEq)]
struct Observed {
    cluster_id: u64,
    member_id: u64,
    /// Another member has left this cluster since the reply.
    is_outdated: bool,
}

/// What is known about the data behind two URLs that report the same cluster ID.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Relation {
    /// Their revisions do not contradict each other.
    Plausible,
    Shared,
    Separate,
}

fn pair(a: &NodeName, b: &NodeName) -> (NodeName, NodeName) {
    (a.min(b).clone(), a.max(b).clone())
}

/// Two members belong to different clusters.
#[derive(Debug, PartialEq)]
pub(super) struct Conflict {
    /// One of the two members.
    pub(super) node: NodeName,
    pub(super) reason: String,
}

impl Conflict {
    /// The conflict between two members that have the same cluster ID, but separate data.
    pub(super) fn separate(first: &NodeName, other: &NodeName) -> Self {
        let reason = format!(
            "{first} and {other} belong to different etcd clusters (they have the same ID, but \
             separate data): list the members of only one cluster"
        );
        Self { node: other.clone(), reason }
    }
}

impl ClusterIds {
    pub(super) fn record(&self, node: &NodeName, reply: &impl Reply) {
        // Protobuf decodes a missing ID as zero.
        let Some(header) = reply.header().filter(|header| header.cluster_id() != 0) else { return };
        let cluster_id = header.cluster_id();
        let observed = Observed { cluster_id, member_id: header.member_id(), is_outdated: false };

        self.0.send_if_modified(|State { members, raft_term, .. }| {
            *raft_term = header.raft_term();
            let previous = members.insert(node.clone(), observed);
            if let Some(left) = previous.filter(|previous| previous.cluster_id != cluster_id) {
                tracing::debug!(%node, "member moved to another cluster");
                for other in members.values_mut() {
                    other.is_outdated |= other.cluster_id == left.cluster_id;
                }
            }
            previous != Some(observed)
        });
    }

    /// Returns a Raft term that the cluster has reached, or zero.
    pub(super) fn raft_term(&self) -> u64 {
        self.0.borrow().raft_term
    }

    /// Drops the ID of a member whose probe has failed, if that ID is outdated.
    pub(super) fn record_failure(&self, node: &NodeName) {
        self.0.send_if_modified(|State { members, relations, .. }| {
            let is_dropped = members.get(node).is_some_and(|observed| observed.is_outdated);
            if is_dropped {
                members.remove(node);
                relations.retain(|(a, b), _| a != node && b != node);
            }
            is_dropped
        });
    }

    /// Whether two URLs report the same member of the same cluster.
    pub(super) fn are_twins(&self, a: &NodeName, b: &NodeName) -> bool {
        let state = self.0.borrow();
        let ids = |node| state.members.get(node).map(|seen| (seen.cluster_id, seen.member_id));
        a != b && ids(a).is_some() && ids(a) == ids(b)
    }

    pub(super) fn relation(&self, a: &NodeName, b: &NodeName) -> Option<Relation> {
        self.0.borrow().relations.get(&pair(a, b)).copied()
    }

    pub(super) fn relate(&self, a: &NodeName, b: &NodeName, relation: Relation) {
        self.0.send_if_modified(|state| {
            state.relations.insert(pair(a, b), relation) != Some(relation)
        });
    }

    pub(super) fn conflict(&self) -> Option<Conflict> {
        find_conflict(&self.0.borrow())
    }

    /// Waits until the conflict, or its absence, differs from `known`.
    pub(super) async fn changed(&self, known: Option<&Conflict>) {
        self.0.subscribe().wait_for(|state| find_conflict(state).as_ref() != known).await.ok();
    }
}

fn find_conflict(State { members, relations, .. }: &State) -> Option<Conflict> {
    let mut ids = members.iter().map(|(node, observed)| (node, observed.cluster_id));
    let (first, first_id) = ids.next()?;
    let Some((other, other_id)) = ids.find(|(_, id)| *id != first_id) else {
        let ((a, b), _) = relations.iter().find(|(_, found)| **found == Relation::Separate)?;
        return Some(Conflict::separate(a, b));
    };

    let reason = format!(
        "{first} and {other} belong to different etcd clusters ({first_id:x} and {other_id:x}): \
         list the members of only one cluster"
    );
    Some(Conflict { node: other.clone(), reason })
}

/// A reply that may identify its cluster.
pub(super) trait Reply {
    fn header(&self) -> Option<&ResponseHeader>;
}

macro_rules! impl_reply {
    ($($response:ty),*) => {$(
        impl Reply for $response {
            fn header(&self) -> Option<&ResponseHeader> {
                <$response>::header(self)
            }
        }
    )*};
}

impl_reply!(
    AlarmResponse,
    DeleteResponse,
    GetResponse,
    LeaseGrantResponse,
    LeaseKeepAliveResponse,
    LeaseRevokeResponse,
    LeaseTimeToLiveResponse,
    StatusResponse,
    TxnResponse
);

/// A watch only triggers a read, whose reply is checked.
impl Reply for WatchStream {
    fn header(&self) -> Option<&ResponseHeader> {
        None
    }
}

/// `None` stands for an expected error, which has no header.
impl<T: Reply> Reply for Option<T> {
    fn header(&self) -> Option<&ResponseHeader> {
        self.as_ref()?.header()
    }
}

/// A reply, and when its request was sent.
impl<T: Reply> Reply for (Moment, T) {
    fn header(&self) -> Option<&ResponseHeader> {
        self.1.header()
    }
}
