//! Connects the client's production code to simulated servers.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::{BoxFuture, ready};
use tokio::{sync::mpsc, time::sleep};

use super::{deployment::MasterReport, messages::Request, world::World};
use crate::{
    backend::{
        interface::Pending,
        redis::{
            link::{Commands, Dialed, Dialer, Route},
            wire::{
                Command, Connection, Event, Events, Reply, Wire,
                failure::{CLOSED, unreachable},
            },
        },
    },
    types::{Diagnosis, NodeFailure},
};

/// One client's access to a simulated node.
pub(super) struct SimDialer {
    pub(super) address: String,
    pub(super) world: World,
    pub(super) client: usize,
    pub(super) node: usize,
}

impl Dialer for SimDialer {
    fn dial(&self) -> Pending<'_, Dialed, NodeFailure> {
        Box::pin(async {
            let master = query_peers(&self.world, self.client).await;
            let node = master.map_or(self.node, |master| master.node);

            let (id, received) = self.world.open(self.client, node);
            let connection = SimConnection { world: self.world.clone(), id };
            // Closes the connection if this future fails or is cancelled.
            let events = SimEvents { connection: connection.clone(), received };
            if let Err(NodeFailure::Disconnected { cause }) =
                connection.request(Request::Open).await
            {
                return Err(unreachable(&cause));
            }

            Ok(Dialed {
                wire: Wire { connection: Arc::new(connection), events: Box::new(events) },
                route: Arc::new(SimRoute {
                    world: self.world.clone(),
                    client: self.client,
                    master,
                }),
                max_batch: self.world.with(|state| state.max_batch),
            })
        })
    }

    fn timed_out(&self, _: Duration) -> NodeFailure {
        unreachable("the connection attempt timed out")
    }

    fn complete_diagnosis(&self, checked: Result<Diagnosis, NodeFailure>) -> Diagnosis {
        match checked {
            Ok(found) => Diagnosis { address: self.address.clone(), ..found },
            Err(failure) => Diagnosis::unreachable(self.address.clone(), &failure),
        }
    }
}

#[derive(Clone, Debug)]
struct SimConnection {
    world: World,
    id: u64,
}

impl SimConnection {
    fn request(&self, request: Request) -> Reply {
        let Self { world, id } = self.clone();
        Box::pin(async move {
            let reply = world.send(id, request).await;
            reply.map_err(|_| NodeFailure::Disconnected { cause: CLOSED.to_owned() })?
        })
    }
}

impl Connection for SimConnection {
    fn send(&self, command: Command) -> Reply {
        self.request(Request::Command(command))
    }

    fn has_pushes(&self) -> bool {
        true
    }

    fn subscribe(&self, channel: &str) -> BoxFuture<'_, Result<(), NodeFailure>> {
        let request = Request::Command(Command::new("SUBSCRIBE", &[channel]));
        Box::pin(async {
            drop(self.world.send(self.id, request));
            Ok(())
        })
    }
}

#[derive(Debug)]
struct SimEvents {
    connection: SimConnection,
    received: mpsc::UnboundedReceiver<Event>,
}

impl Events for SimEvents {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Event> {
        let event = self.received.poll_recv(context);
        event.map(|event| event.unwrap_or_else(|| Event::Closed(CLOSED.to_owned())))
    }

    fn is_closed(&self) -> bool {
        self.received.is_closed()
    }

    fn close(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }
}

impl Drop for SimEvents {
    fn drop(&mut self) {
        self.connection.world.close(self.connection.id);
    }
}

#[derive(Clone, Debug)]
struct SimRoute {
    world: World,
    client: usize,
    /// In a deployment, the report that led to this server.
    master: Option<MasterReport>,
}

impl Route for SimRoute {
    fn epoch(&self) -> Option<u64> {
        self.master.map(|master| master.epoch)
    }

    /// A simulated address never passes to another server.
    fn verify<'a>(&'a self, _: &'a Commands, _: &'a str) -> Pending<'a, (), NodeFailure> {
        Box::pin(ready(Ok(())))
    }

    fn confirm(&self) -> Option<Pending<'static, (), NodeFailure>> {
        let master = self.master?;
        let Self { world, client, .. } = self.clone();
        Some(Box::pin(async move {
            if query_peers(&world, client).await == Some(master) {
                return Ok(());
            }
            Err(NodeFailure::Disconnected { cause: "the master was deposed".to_owned() })
        }))
    }
}

/// The report can be outdated by the time it arrives. Outside a deployment, returns `None` immediately.
async fn query_peers(world: &World, client: usize) -> Option<MasterReport> {
    let latency = world.with(|state| Some(state.deployment.as_ref()?.latency(client)))?;
    sleep(latency).await;
    let report = world.with(|state| state.current_master());
    sleep(latency).await;
    report
}
