//! What a deployment uses while it injects one fault.

use std::time::Duration;

use tokio::time::sleep;

use super::{
    clients::Clients,
    fault::{Effect, Fault},
    history::{ClientId, Event, Id},
    workload::Dice,
};

/// The random choices for one fault, and the means to record it.
pub struct Stage<'a> {
    pub(super) name: &'a str,
    pub(super) clients: &'a Clients<'a>,
    pub(super) nodes: usize,
    pub dice: &'a Dice,
    /// How long the fault should last: usually less than half the TTL, and sometimes over two TTLs.
    pub duration: Duration,
    /// The client to aim at, which is often the leader or a holder.
    pub victim: ClientId,
}

/// A fault that lasts until this value is dropped. Drop it once the servers work again.
#[must_use]
pub struct Injected<'a> {
    clients: &'a Clients<'a>,
    id: Option<Id>,
}

impl Injected<'_> {
    /// Lets the fault last for the rest of the schedule.
    pub fn never_end(mut self) {
        self.id = None;
    }
}

impl Drop for Injected<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.clients.append(Event::FaultEnded { id });
        }
    }
}

impl<'a> Stage<'a> {
    /// Returns a stage that records its faults under another name.
    #[must_use]
    pub fn named(&self, name: &'a str) -> Self {
        Self { name, ..*self }
    }

    /// Records the start of a fault that affects all clients. Call it before causing the fault.
    ///
    /// A fault with several steps, such as a rolling restart, records each step.
    pub fn begin(&self, nodes: &[usize], effects: &[Effect]) -> Injected<'a> {
        self.record(None, nodes, effects)
    }

    /// Like [`begin`](Self::begin), for a fault that only affects the victim.
    pub fn begin_for_victim(&self, nodes: &[usize], effects: &[Effect]) -> Injected<'a> {
        self.record(Some(self.victim), nodes, effects)
    }

    /// Counts the fault as met. A fault that can fail records its effects under
    /// [another name](Self::named), and calls this once it has succeeded.
    pub fn confirm(&self) {
        drop(self.begin(&[], &[]));
    }

    fn record(
        &self,
        client: Option<ClientId>,
        nodes: &[usize],
        effects: &[Effect],
    ) -> Injected<'a> {
        let name = self.name.to_owned();
        let nodes = nodes.into();
        let effects = effects.into();
        let id = self.clients.next_id();
        let fault = Fault { name, effects, nodes, client, lock: None };
        self.clients.append(Event::FaultBegan { id, fault });
        Injected { clients: self.clients, id: Some(id) }
    }

    /// Waits for the fault's duration.
    pub async fn wait(&self) {
        sleep(self.duration).await;
    }

    pub fn all_nodes(&self) -> Vec<usize> {
        (0..self.nodes).collect()
    }

    /// Draws one node, the largest minority, the smallest majority or all nodes.
    pub fn some_nodes(&self) -> Vec<usize> {
        let count = self.dice.pick(&[1, (self.nodes / 2).max(1), self.nodes / 2 + 1, self.nodes]);
        let first = self.dice.below(self.nodes);
        (first..first + count).map(|node| node % self.nodes).collect()
    }

    /// Pauses the victim's process while `wait` runs.
    pub async fn pause_victim(&self, wait: impl Future<Output = ()>) {
        let Some(process) = self.clients.process(self.victim) else { return };
        let _fault = self.begin_for_victim(&self.all_nodes(), &[Effect::Stall]);
        process.set_paused(true);
        wait.await;
        process.set_paused(false);
    }

    /// Shuts down the victim, and starts a client that has never seen the servers.
    pub async fn replace_victim(&self) {
        self.clients.stop_and_replace(self.victim).await;
    }

    /// Shuts down all clients, runs `fault`, and starts new clients, as between two runs of a cron job.
    pub async fn without_clients(&self, fault: impl Future<Output = ()>) {
        self.clients.without_any(fault).await;
    }
}
