//! A link to a node that has been admitted.

use std::{
    ops::{Deref, DerefMut},
    time::Duration,
};

use quorumlock::{
    NodeFailure, OwnerId,
    internal::{
        ExpectedMarker, FleetKeys, InspectionScope, MarkState, Marker, Operation, Outcome,
        RedisLink,
    },
};
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(5);
const PREFIX: &str = "test:";
const LOAD: InspectionScope = InspectionScope { durability: false, scripts: true };

/// A link and the marker ID for its requests.
#[derive(Debug)]
pub struct Admitted {
    pub link: RedisLink,
    marker_id: ExpectedMarker,
}

impl Admitted {
    /// Loads the scripts and admits the node if necessary.
    pub async fn admit(link: RedisLink) -> Self {
        let marker_id = expected_marker(&link, false).await.expect("admitted");
        Self { link, marker_id }
    }

    /// Sets the client identity.
    #[must_use]
    pub fn with_identity(mut self, identity: &str) -> Self {
        self.marker_id.keys = self.marker_id.keys.with_identity(identity);
        self
    }

    /// Admits the node with a new marker ID.
    pub async fn admit_again(&mut self) {
        let ExpectedMarker { mark, .. } =
            expected_marker(&self.link, true).await.expect("admitted again");
        self.marker_id.mark = mark;
    }

    /// Loads the scripts. Ignores inspection errors, such as a key of the wrong type.
    pub async fn load_scripts(&self) {
        Box::pin(self.link.inspect(&FleetKeys::with_prefix(PREFIX), LOAD, LIMIT)).await.ok();
    }

    /// As [`RedisLink::call`], for at most `timeout`.
    pub fn call(
        &self,
        operation: &Operation,
        timeout: Duration,
    ) -> impl Future<Output = Outcome> + Send + 'static {
        let outcome = Box::pin(self.link.call(operation, &self.marker_id));
        async move { within(timeout, outcome).await }
    }

    /// Sends the operations in as few calls as [`RedisLink::call_batch`] allows, and waits for at most `timeout`.
    pub fn call_batch(
        &self,
        operations: Vec<Operation>,
        timeout: Duration,
    ) -> impl Future<Output = Result<Vec<Outcome>, NodeFailure>> + Send + 'static {
        let mut calls: Vec<Vec<Operation>> = Vec::new();
        for operation in operations {
            let fits =
                |other: &Operation| other.is_like(&operation) && other.key() != operation.key();
            match calls.last_mut() {
                Some(call) if call.iter().all(fits) => call.push(operation),
                _ => calls.push(vec![operation]),
            }
        }

        let send = |call| Box::pin(self.link.call_batch(call, &self.marker_id));
        let replies: Vec<_> = calls.into_iter().map(send).collect();
        within(timeout, async move {
            let mut outcomes = Vec::new();
            for call in replies {
                outcomes.extend(call.await?);
            }
            Ok(outcomes)
        })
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

async fn expected_marker(
    link: &RedisLink,
    mut must_rewrite: bool,
) -> Result<ExpectedMarker, NodeFailure> {
    let keys = FleetKeys::with_prefix(PREFIX);
    loop {
        let inspection = Box::pin(link.inspect(&keys, LOAD, LIMIT)).await?;
        let before = inspection.marker.as_deref().and_then(Marker::parse);
        let is_of_process = |marker: &&Marker| marker.run_id == inspection.run_id;
        if let Some(marker) = before.as_ref().filter(is_of_process).filter(|_| !must_rewrite) {
            return Ok(marker.to_expected(&keys));
        }
        // The floor must never decrease.
        let floor = before.as_ref().map_or(0, |marker| marker.floor);
        let marker = marker_with_floor(&inspection.run_id, floor);
        must_rewrite = !link.mark(&keys, inspection.marker, marker, LIMIT).await?;
    }
}

/// Creates an admitted marker for the server process with this run ID.
pub fn marker_with_floor(run_id: &str, floor: u64) -> Marker {
    let mut marker = marker(run_id, MarkState::Admitted);
    marker.floor = floor;
    marker
}

/// Creates a marker for the server process with this run ID.
pub fn marker(run_id: &str, state: MarkState) -> Marker {
    let id = OwnerId::random();
    let text = format!(
        "{id}\nstate: waiting\nrun_id: {run_id}\nnode: n\nmembers: n\nmax_ttl_ms: 60000\nfloor: 0"
    );
    let mut marker = Marker::parse(&text).expect("a marker");
    marker.state = state;
    marker
}

impl Deref for Admitted {
    type Target = RedisLink;

    fn deref(&self) -> &RedisLink {
        &self.link
    }
}

impl DerefMut for Admitted {
    fn deref_mut(&mut self) -> &mut RedisLink {
        &mut self.link
    }
}
