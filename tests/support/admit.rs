//! A link to a node that has been admitted.

use std::{
    ops::{Deref, DerefMut},
    time::Duration,
};

use quorumlock::{
    OwnerId,
    node::{
        AdmissionEpoch, FleetKeys, InspectionScope, Link, MarkState, Marker, NodeFailure, NodeName,
        Operation, Outcome,
    },
};
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(5);
const PREFIX: &str = "test:";
const LOAD: InspectionScope = InspectionScope { durability: false, scripts: true };

/// A link and the marker ID for its requests.
#[derive(Debug)]
pub struct Admitted<L> {
    pub link: L,
    ballot: AdmissionEpoch,
}

impl<L: Link> Admitted<L> {
    /// Loads the scripts and admits the node if necessary.
    pub async fn admit(link: L) -> Self {
        let ballot = ballot(&link, false).await.expect("admitted");
        Self { link, ballot }
    }

    /// Sets the client identity.
    #[must_use]
    pub fn called(mut self, identity: &str) -> Self {
        self.ballot.keys = self.ballot.keys.called(identity);
        self
    }

    /// Admits the node with a new marker ID.
    pub async fn admit_again(&mut self) {
        let AdmissionEpoch { mark, .. } = ballot(&self.link, true).await.expect("admitted again");
        self.ballot.mark = mark;
    }

    /// Loads the scripts. Ignores inspection errors, such as a key of the wrong type.
    pub async fn load_scripts(&self) {
        Box::pin(self.link.look(&FleetKeys::with_prefix(PREFIX), LOAD, LIMIT)).await.ok();
    }

    /// As [`Link::call`], for at most `timeout`.
    pub fn call(
        &self,
        operation: &Operation,
        timeout: Duration,
    ) -> impl Future<Output = Outcome> + Send + 'static {
        let outcome = Box::pin(self.link.call(operation, &self.ballot));
        async move { within(timeout, outcome).await }
    }

    /// As [`Link::call_together`], for at most `timeout`.
    pub fn call_together(
        &self,
        operations: Vec<Operation>,
        timeout: Duration,
    ) -> impl Future<Output = Result<Vec<Outcome>, NodeFailure>> + Send + 'static {
        let outcomes = Box::pin(self.link.call_together(operations, &self.ballot));
        async move { within(timeout, outcomes).await }
    }
}

/// Awaits a request with a timeout.
pub async fn within<T>(
    limit: Duration,
    asked: impl Future<Output = Result<T, NodeFailure>>,
) -> Result<T, NodeFailure> {
    let too_late = |_| Err(NodeFailure::Timeout { after: limit });
    timeout(limit, asked).await.unwrap_or_else(too_late)
}

async fn ballot(link: &impl Link, mut must_rewrite: bool) -> Result<AdmissionEpoch, NodeFailure> {
    let keys = FleetKeys::with_prefix(PREFIX);
    loop {
        let inspection = Box::pin(link.look(&keys, LOAD, LIMIT)).await?;
        let before = inspection.marker.as_deref().and_then(Marker::parse);
        let is_of_process = |marker: &&Marker| marker.run_id == inspection.run_id;
        if let Some(marker) = before.as_ref().filter(is_of_process).filter(|_| !must_rewrite) {
            return Ok(marker.ballot(&keys));
        }
        // The floor must never decrease.
        let floor = before.as_ref().map_or(0, |marker| marker.floor);
        let marker = Marker { floor, ..marker(&inspection.run_id, MarkState::Admitted) };
        must_rewrite = !link.mark(&keys, inspection.marker, marker, LIMIT).await?;
    }
}

/// Creates a marker for the server process with this run ID.
pub fn marker(run_id: &str, state: MarkState) -> Marker {
    Marker {
        id: OwnerId::random().to_string(),
        state,
        run_id: run_id.to_owned(),
        node: NodeName::new("n"),
        members: "n".to_owned(),
        max_ttl_ms: 60_000,
        floor: 0,
        longest_ttl_ms: Some(60_000),
        released_max_ttl_ms: None,
        evicted: None,
        reign: None,
        others: Vec::new(),
    }
}

impl<L> Deref for Admitted<L> {
    type Target = L;

    fn deref(&self) -> &L {
        &self.link
    }
}

impl<L> DerefMut for Admitted<L> {
    fn deref_mut(&mut self) -> &mut L {
        &mut self.link
    }
}
