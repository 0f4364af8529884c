//! Connects to a real server, and adds the cause and the remedy to a failed attempt.

use std::{sync::Arc, time::Duration};

use super::{
    adapter::{Purpose, Socket, timed_out},
    address::Address,
    host_port::{ANNOUNCED_ADDRESS, HostPort, announced_address_advice},
    remote::Remote,
    route::{Location, RemoteRoute},
};
use crate::{
    backend::{
        interface::Pending,
        redis::{
            link::{Dialed, Dialer},
            protocol::{FleetKeys, acl},
            wire::failure::{CLOSED_IN_HANDSHAKE, unreachable},
        },
    },
    types::{Diagnosis, NodeFailure},
};

/// A server executes a batch of this size in about a millisecond.
const MAX_BATCH: usize = 128;

impl Remote {
    async fn locate(&self) -> Result<Location, NodeFailure> {
        let Some(discovery) = &self.discovery else {
            let address = Address::new(Arc::clone(&self.connector), Arc::clone(&self.history));
            return Ok(Location::Address(address));
        };
        let master = discovery.locate().await?;
        Ok(Location::Discovered { master, discovery: Arc::clone(discovery) })
    }

    /// Connects to the master that the sentinels or the Cluster announce at `addresses`, or to the
    /// configured server if there are none.
    pub(super) async fn open(&self, addresses: &[HostPort]) -> Result<Socket, NodeFailure> {
        *self.unreached_master.lock() = addresses.first().cloned();
        let opened = self.connector.open(addresses, Purpose::Data).await;
        let socket = opened.map_err(|failure| self.at_announced(addresses.first(), failure))?;
        *self.unreached_master.lock() = None;
        Ok(socket)
    }

    fn at_announced(&self, master: Option<&HostPort>, failure: NodeFailure) -> NodeFailure {
        let (Some(master), NodeFailure::Unreachable { cause }) = (master, &failure) else {
            return failure;
        };
        let advice = announced_address_advice(master, self.connector.is_cluster());
        unreachable(&format!("{cause}; {advice}"))
    }
}

impl Dialer for Remote {
    fn dial(&self) -> Pending<'_, Dialed, NodeFailure> {
        Box::pin(async move {
            let location =
                self.locate().await.inspect_err(|_| *self.unreached_master.lock() = None)?;
            let socket = self.open(&location.addresses()).await?;
            let route =
                RemoteRoute { location, client: socket.client.clone(), login: self.login.clone() };
            Ok(Dialed { wire: socket.into_wire(), route: Arc::new(route), max_batch: MAX_BATCH })
        })
    }

    fn timed_out(&self, limit: Duration) -> NodeFailure {
        let slow_lookup = self.connector.slow_lookup(&self.connector.seeds(), limit);
        slow_lookup.unwrap_or_else(|| {
            let master = self.unreached_master.lock().clone();
            self.at_announced(master.as_ref(), timed_out(self.connector.uses_tls()))
        })
    }

    fn complete_diagnosis(&self, checked: Result<Diagnosis, NodeFailure>) -> Diagnosis {
        let seeds: Vec<String> = self.connector.seeds().iter().map(ToString::to_string).collect();
        let address =
            if self.discovery.is_some() { seeds.join(" ") } else { self.name.to_string() };

        match checked {
            Ok(diagnosis) => Diagnosis { address, ..diagnosis },
            // A closed handshake has its own advice.
            Err(NodeFailure::Unreachable { cause }) if !cause.starts_with(CLOSED_IN_HANDSHAKE) => {
                let master = self.unreached_master.lock().as_ref().map(ToString::to_string);
                let mut found = Diagnosis { master, ..Diagnosis::unreachable(address, &cause) };
                // The seeds have answered, and the cause has its own remedy.
                if cause.contains(ANNOUNCED_ADDRESS) {
                    found.problems = vec![format!("its master cannot be reached: {cause}")];
                }
                found
            }
            Err(failure) => {
                Diagnosis { address, problems: vec![failure.to_string()], ..Diagnosis::default() }
            }
        }
    }

    /// Appends the complete ACL rule if a data server has denied a command.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "an attempt to connect has no other failures"
    )]
    fn with_advice(&self, mut failure: NodeFailure, keys: &FleetKeys) -> NodeFailure {
        let is_cluster = self.connector.is_cluster();
        let text = match &mut failure {
            NodeFailure::Unfit { reason } => reason,
            // Discovery reports its failures in this way, but sentinels need other permissions.
            NodeFailure::Unreachable { cause } if is_cluster => cause,
            _ => return failure,
        };

        if text.contains("no permissions") {
            let extra = match self.connector.database() {
                0 if is_cluster => " +cluster|nodes",
                0 => "",
                _ => " +select",
            };
            *text = format!("{text}; {}", acl::advice(keys, extra));
        }
        failure
    }

    fn has_slow_lookup(&self) -> bool {
        self.connector.resolver.is_slow()
    }

    #[cfg(feature = "cli")]
    fn database(&self) -> u8 {
        self.connector.database()
    }

    fn disconnect(&self) {
        if let Some(discovery) = &self.discovery {
            discovery.disconnect();
        }
    }
}
