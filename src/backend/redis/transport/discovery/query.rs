//! Queries one sentinel or Cluster node.

use std::{sync::Arc, time::Duration};

use fred::{
    clients::Client,
    types::{
        FromValue, Value,
        config::{Server, ServerConfig},
    },
};
use tokio::time::Instant;

use super::{
    peers::REFRESH,
    report::{Fields, Report, address_in},
};
use crate::{
    backend::redis::{
        protocol::server_info::info_field,
        transport::{
            connector::Connector,
            reply::unreachable,
            socket::{MAX_IDLE, Purpose, Socket, UNBOUNDED, request, while_open},
        },
    },
    types::{ErrorCode, GenericError, NodeFailure},
};

pub(super) struct Querier {
    pub(super) connector: Arc<Connector>,
    /// The Cluster slot of each shard.
    pub(super) slots: Vec<u16>,
    /// How long a round waits for one query, including a new connection.
    pub(super) timeout: Duration,
}

pub(super) struct PeerConnection {
    socket: Socket,
    roster: Option<Roster>,
    last_used: Instant,
}

impl PeerConnection {
    pub(super) fn is_recent(&self) -> bool {
        self.last_used.elapsed() < MAX_IDLE
    }

    pub(super) fn client(&self) -> Client {
        self.socket.client.clone()
    }
}

/// A sentinel's ID and its list of other sentinels, which change rarely.
pub(super) struct Roster {
    run_id: String,
    others: Vec<Server>,
    read_at: Instant,
}

impl Querier {
    /// Queries a peer over an `idle` connection, or over a new one to any of its `addresses` if that
    /// fails.
    pub(super) async fn query(
        &self,
        address: &Server,
        addresses: impl FnOnce() -> Vec<Server>,
        idle: Option<PeerConnection>,
    ) -> Result<(PeerConnection, Report), NodeFailure> {
        if let Some(connection) = idle
            && let Ok(reply) = self.query_over(connection, address).await
        {
            return Ok(reply);
        }
        let socket = Box::pin(self.connector.open(&addresses(), Purpose::Discovery)).await?;
        let connection = PeerConnection { socket, roster: None, last_used: Instant::now() };
        self.query_over(connection, address).await
    }

    /// Returns the failure of a query that has not ended within the timeout.
    pub(super) fn timed_out(&self, address: &Server) -> NodeFailure {
        let slow_lookup = self.connector.slow_lookup(std::slice::from_ref(address), self.timeout);
        slow_lookup.unwrap_or(NodeFailure::Timeout { after: self.timeout })
    }

    async fn query_over(
        &self,
        mut connection: PeerConnection,
        address: &Server,
    ) -> Result<(PeerConnection, Report), NodeFailure> {
        let PeerConnection { socket: Socket { client, task }, roster, last_used } = &mut connection;
        *last_used = Instant::now();
        let report = while_open(task, Box::pin(self.report(client, roster, address))).await?;
        Ok((connection, report))
    }

    /// Reads a peer's report. The connection of `client` can carry other queries at the same time.
    pub(super) async fn report(
        &self,
        client: &Client,
        roster: &mut Option<Roster>,
        address: &Server,
    ) -> Result<Report, NodeFailure> {
        if let ServerConfig::Sentinel { service_name, .. } = self.connector.servers() {
            return query_sentinel(client, service_name, roster)
                .await
                .map_err(|failure| explain(failure, service_name));
        }

        let nodes: String = read(client, "CLUSTER", &["NODES"]).await?;
        Report::of_cluster(&nodes, &self.slots, address, self.connector.uses_tls())
            .ok_or_else(|| unreachable("CLUSTER NODES lists no master for the locks' slot"))
    }
}

fn explain(failure: NodeFailure, service: &str) -> NodeFailure {
    if failure.error_code() != Some(ErrorCode::Generic(GenericError::NoSuchMaster)) {
        return failure;
    }
    let reason = format!(
        "the sentinel monitors no master named {service:?}; set sentinelServiceName to a name from SENTINEL MASTERS"
    );
    NodeFailure::Unfit { reason }
}

/// Reads a sentinel's view of the master named `service`.
///
/// The report includes the *roster*: the sentinel's ID and its list of other sentinels. The roster
/// is reused from `cached` until it expires or the number of sentinels changes.
async fn query_sentinel(
    client: &Client,
    service: &str,
    cached: &mut Option<Roster>,
) -> Result<Report, NodeFailure> {
    let master_args = ["MASTER", service];
    let (fields, mut roster) = futures::try_join!(
        read::<Fields>(client, "SENTINEL", &master_args),
        take_or_read_roster(client, service, cached)
    )?;

    let has_count_changed =
        fields.get("num-other-sentinels") != Some(&roster.others.len().to_string());
    if has_count_changed {
        roster = read_roster(client, service).await?;
    }

    // The fields alone yield a report unless a failover is in progress, or they are malformed.
    let current_address = None;
    let report = match Report::of_sentinel(&roster.run_id, &fields, current_address) {
        Some(report) => report,
        None => query_during_failover(client, service, &roster.run_id).await?,
    };

    let peers = roster.others.clone();
    *cached = Some(roster);
    Ok(Report { peers, ..report })
}

/// Takes the roster out of `cached`, or reads it from the sentinel if it is missing or has expired.
async fn take_or_read_roster(
    client: &Client,
    service: &str,
    cached: &mut Option<Roster>,
) -> Result<Roster, NodeFailure> {
    // The roster must expire, because a sentinel can move without changing the number of sentinels.
    match cached.take().filter(|roster| roster.read_at.elapsed() < REFRESH) {
        Some(roster) => Ok(roster),
        None => read_roster(client, service).await,
    }
}

/// Reads a sentinel's view of the master during a failover. `SENTINEL MASTER` then still has the old
/// address, so the new one takes a separate request.
async fn query_during_failover(
    client: &Client,
    service: &str,
    sentinel_id: &str,
) -> Result<Report, NodeFailure> {
    let (host, port): (String, u16) =
        read(client, "SENTINEL", &["GET-MASTER-ADDR-BY-NAME", service]).await?;
    // Read the fields after the address, so that their epoch is not older than it. The epoch can be
    // newer, but no later round confirms such a pair.
    let fields: Fields = read(client, "SENTINEL", &["MASTER", service]).await?;

    Report::of_sentinel(sentinel_id, &fields, Some(Server::new(host, port)))
        .ok_or_else(|| unreachable("the sentinel reports no master"))
}

async fn read_roster(client: &Client, service: &str) -> Result<Roster, NodeFailure> {
    let list = ["SENTINELS", service];
    let (info, others): (String, Value) =
        futures::try_join!(read(client, "INFO", &["server"]), read(client, "SENTINEL", &list))?;

    let run_id = info_field(&info, "run_id").ok_or_else(|| unreachable("INFO has no run_id"))?;
    let others =
        others.into_array().into_iter().filter_map(|other| address_in(&other.convert().ok()?));
    Ok(Roster { run_id: run_id.to_owned(), others: others.collect(), read_at: Instant::now() })
}

async fn read<T: FromValue>(
    client: &Client,
    command: &'static str,
    args: &[&str],
) -> Result<T, NodeFailure> {
    let reply = request(client, command, args, UNBOUNDED).await?;
    reply.convert().map_err(|_| unreachable(&format!("unexpected reply to {command}")))
}
