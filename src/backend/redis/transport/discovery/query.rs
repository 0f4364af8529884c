//! Queries one sentinel or Cluster node.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    peers::REFRESH,
    report::{Report, address_in},
};
use crate::{
    backend::redis::{
        protocol::server_info::info_field,
        transport::{
            adapter::{Client, Connector, MAX_IDLE, Purpose, Socket, while_open},
            host_port::HostPort,
        },
        wire::{Value, failure::unreachable},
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
    others: Vec<HostPort>,
    read_at: Instant,
}

impl Querier {
    /// Queries a peer over an `idle` connection, or over a new one to any of its `addresses` if that
    /// fails.
    pub(super) async fn query(
        &self,
        address: &HostPort,
        addresses: impl FnOnce() -> Vec<HostPort>,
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
    pub(super) fn timed_out(&self, address: &HostPort) -> NodeFailure {
        let slow_lookup = self.connector.slow_lookup(std::slice::from_ref(address), self.timeout);
        slow_lookup.unwrap_or(NodeFailure::Timeout { after: self.timeout })
    }

    async fn query_over(
        &self,
        mut connection: PeerConnection,
        address: &HostPort,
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
        address: &HostPort,
    ) -> Result<Report, NodeFailure> {
        if let Some(service_name) = self.connector.sentinel_service() {
            return query_sentinel(client, service_name, roster)
                .await
                .map_err(|failure| explain(failure, service_name));
        }

        let nodes = read(client, "CLUSTER", &["NODES"], Value::to_text).await?;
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
        read(client, "SENTINEL", &master_args, Value::to_fields),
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
    let address =
        read(client, "SENTINEL", &["GET-MASTER-ADDR-BY-NAME", service], to_address).await?;
    // Read the fields after the address, so that their epoch is not older than it. The epoch can be
    // newer, but no later round confirms such a pair.
    let fields = read(client, "SENTINEL", &["MASTER", service], Value::to_fields).await?;

    Report::of_sentinel(sentinel_id, &fields, Some(address))
        .ok_or_else(|| unreachable("the sentinel reports no master"))
}

async fn read_roster(client: &Client, service: &str) -> Result<Roster, NodeFailure> {
    let list = ["SENTINELS", service];
    let (info, others) = futures::try_join!(
        read(client, "INFO", &["server"], Value::to_text),
        read(client, "SENTINEL", &list, to_addresses)
    )?;

    let run_id = info_field(&info, "run_id").ok_or_else(|| unreachable("INFO has no run_id"))?;
    Ok(Roster { run_id: run_id.to_owned(), others, read_at: Instant::now() })
}

fn to_address(reply: &Value) -> Option<HostPort> {
    let [host, port] = reply.as_list()? else { return None };
    Some(HostPort::new(host.to_text()?, port.as_integer()?.try_into().ok()?))
}

fn to_addresses(sentinels: &Value) -> Option<Vec<HostPort>> {
    Some(sentinels.as_list()?.iter().filter_map(|other| address_in(&other.to_fields()?)).collect())
}

async fn read<T>(
    client: &Client,
    command: &'static str,
    args: &[&str],
    parse: fn(&Value) -> Option<T>,
) -> Result<T, NodeFailure> {
    let reply = client.request(command, args).await?;
    parse(&reply).ok_or_else(|| unreachable(&format!("unexpected reply to {command}")))
}
