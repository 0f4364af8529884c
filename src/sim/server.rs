//! Request handling in a simulated server.

use std::time::Duration;

use super::{
    master::Caller,
    wire::{Reply, Request},
    world::{Server, State, connection_mut},
};
use crate::{
    backend::redis::protocol::{
        self, Ballot, Facts, FleetKeys, LinkId, Marker, Operation, marker::waited,
    },
    types::node::{NodeFailure, Outcome},
};

impl Server {
    fn run_id(&self) -> String {
        format!("{}/{}", self.name, self.master.run)
    }

    /// Builds the reply to an inspection.
    fn info(&self, keys: &FleetKeys, now: Duration) -> Facts {
        let (marker, run_id) = (self.master.text(&keys.marker, now), self.run_id());
        let (parsed, kept) =
            (marker.as_deref().and_then(Marker::parse), self.master.text(&keys.waited, now));
        let waited = parsed.zip(kept).map(|(of, kept)| waited::read(&kept, &of.id, &run_id));
        Facts {
            run_id,
            server: protocol::Server::Redis(7, 0),
            is_master: true,
            is_cluster: false,
            is_loading: false,
            eviction: Some("noeviction".to_owned()),
            evicted: Some(0),
            is_durable: self.master.is_durable(),
            replicas: 0,
            forbidden: Vec::new(),
            had_marker: marker.is_some() || self.master.marked.contains(&keys.prefix),
            marker,
            max: self.master.number(&keys.max, now).ok().map(|max| max.unwrap_or(0)),
            waited: waited.unwrap_or_default(),
            reign: None,
            unix_ms: u64::try_from(self.master.wall_ms(now)).ok(),
        }
    }
}

impl State {
    pub(super) fn arrive_at_server(&mut self, id: u64, number: u64, request: Request) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let node = connection.node;
        let Some(server) = self.servers.get(node) else { return };
        if !server.up {
            self.reply(id, 0, Reply::Closed("connection refused"));
        } else if server.frozen {
            connection.unread.push_back((number, request));
        } else {
            self.read(id, number, request);
        }
    }

    pub(super) fn read(&mut self, id: u64, number: u64, request: Request) {
        let now = self.now();
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let node = connection.node;
        if matches!(request, Request::Hello { .. }) {
            connection.open_at_server = true;
        } else if !connection.open_at_server {
            self.reply(id, 0, Reply::Closed("connection reset"));
            return;
        }
        let Some(server) = self.servers.get_mut(node) else { return };
        match request {
            Request::Hello { stale } => {
                let run_id = server.run_id();
                let may_kill = server.may_kill_clients;
                if may_kill {
                    self.kill(&stale, &run_id);
                }
                let is_of_run = |old: &LinkId| old.run_id == run_id;
                let has_ended_stale = may_kill || !stale.iter().any(is_of_run);
                let client_id = i64::try_from(id).ok();
                self.reply(id, number, Reply::Hello(LinkId { run_id, client_id }, has_ended_stale));
            }
            Request::Call { operation, epoch } => {
                let is_known = server.master.knows_scripts || operation.owner().is_none();
                let outcome = if is_known {
                    self.execute(id, node, &operation, &epoch, now)
                } else {
                    Err(NodeFailure::NoScript)
                };
                self.reply_once(id, number, Reply::Answer(outcome));
            }
            Request::Batch { operations, epoch } => {
                let outcomes = if server.master.knows_scripts {
                    let all = operations.iter();
                    Ok(all.map(|one| self.execute(id, node, one, &epoch, now)).collect())
                } else {
                    Err(NodeFailure::NoScript)
                };
                self.reply_once(id, number, Reply::Answers(outcomes));
            }
            Request::Inspect { keys, wanted } => {
                let info = server.info(&keys, now);
                server.master.record_inspection(&keys, wanted, info.marker.is_some());
                self.reply(id, number, Reply::Inspected(Box::new(info)));
            }
            Request::Mark { keys, observed, marker } => {
                let written = server.master.mark(&keys, observed.as_deref(), &marker, now);
                self.reply(id, number, Reply::Marked(written));
            }
            Request::Holder { key } => {
                let left: Option<Duration> =
                    protocol::remaining_ttl(server.master.pttl(key.as_str(), now));
                let holder = server.master.text(&key, now).zip(left);
                self.reply(id, number, Reply::Holder(holder));
            }
            Request::Close => {
                connection_mut(&mut self.connections, id, |c| c.open_at_server = false);
                self.discard(id);
            }
        }
    }

    /// Executes one operation and sends the resulting hand-off notifications.
    fn execute(
        &mut self,
        id: u64,
        node: usize,
        operation: &Operation,
        epoch: &Ballot,
        now: Duration,
    ) -> Outcome {
        self.operations = self.operations.saturating_add(1);
        let Self { servers, connections, .. } = self;
        let Some(server) = servers.get_mut(node) else { return Err(NodeFailure::Unresponsive) };
        let is_subscribed = |id: u64| {
            connections.get(&id).is_some_and(|one| one.node == node && one.open_at_server)
        };
        let mut caller =
            Caller { connection: id, is_subscribed: &is_subscribed, notification: Vec::new() };
        let outcome = server.master.perform(operation, epoch, now, &mut caller);
        for (id, lock) in caller.notification {
            self.reply(id, 0, Reply::HandedOver(lock));
        }
        outcome
    }

    /// Replies unless the request is a duplicate: duplicated requests execute twice but get one
    /// reply.
    fn reply_once(&mut self, id: u64, number: u64, reply: Reply) {
        if number > 0 {
            self.reply(id, number, reply);
        } else {
            self.note(|_| format!("duplicate request executed: {reply:?}"));
        }
    }

    /// Simulates `CLIENT KILL ID`, which discards unread requests on the killed connections.
    fn kill(&mut self, stale: &[LinkId], run_id: &str) {
        let ids = stale.iter().filter(|old| old.run_id == run_id).filter_map(|old| old.client_id);
        for id in ids.filter_map(|id| u64::try_from(id).ok()) {
            connection_mut(&mut self.connections, id, |connection| {
                connection.open_at_server = false;
                connection.unread.clear();
            });
            self.reply(id, 0, Reply::Closed("killed"));
        }
    }
}
