//! Answers which faults were active in a period, and whether a quorum was still usable.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    super::{
        fault::{Effect, Fault},
        history::{Call, ClientId, Event, History, Micros, Outcome, SECOND, micros},
        plan::{Recipe, Setting},
    },
    Excuse,
};

/// The start and the end of a period, both inclusive.
pub(super) type Period = (Micros, Micros);

#[derive(Clone, Debug)]
pub(in super::super) struct Span {
    pub(in super::super) fault: Fault,
    pub(in super::super) from: Micros,
    pub(in super::super) to: Micros,
}

impl Span {
    fn overlaps(&self, (from, to): Period) -> bool {
        self.from <= to && from <= self.to
    }

    /// Whether a client reported this stall, as opposed to the runner injecting it.
    pub(super) fn is_observed(&self) -> bool {
        self.fault.name.is_empty()
    }

    pub(super) fn affects(&self, client: ClientId) -> bool {
        self.fault.client.is_none_or(|only| only == client)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Life {
    pub(super) from: Micros,
    /// When the client first acquired a lock.
    ready: Micros,
    /// When it was killed or began to stop.
    pub(super) to: Micros,
    is_released: bool,
}

pub(in super::super) struct Faults {
    /// Includes the stalls that the clients observed.
    pub(in super::super) spans: Vec<Span>,
    /// The faults that prevent acquisitions, extended by the time that a recovery may take.
    outages: Vec<Span>,
    pub(super) lives: BTreeMap<ClientId, Life>,
    nodes: usize,
    quarantine: Micros,
    reconnection: Micros,
    detects_total_loss: bool,
}

impl Faults {
    pub(in super::super) fn new(history: &History) -> Self {
        let profile = &history.profile;
        let mut faults = Self {
            spans: spans(history),
            outages: Vec::new(),
            lives: lives(history),
            nodes: profile.nodes,
            quarantine: micros(profile.quarantine),
            reconnection: micros(profile.reconnection),
            detects_total_loss: history.plan.setting == Setting::ExistingFleet,
        };
        faults.outages = faults.spans.iter().filter_map(|span| faults.outage(span)).collect();
        faults
    }

    fn outage(&self, span: &Span) -> Option<Span> {
        let mut to = span.to + self.reconnection;
        if span.fault.has(Effect::Quarantine) {
            to += self.quarantine;
            // The quarantine needs a client to begin and end it, and a clock can prolong it.
            for later in self.spans.iter().filter(|later| later.to > span.to) {
                let is_related = later.fault.client.is_some()
                    || later.fault.nodes.iter().any(|node| span.fault.nodes.contains(node));
                let resumes = if is_related { Some(later.to) } else { self.next_start(later.from) };
                if let Some(resumes) = resumes.filter(|_| later.from <= to) {
                    to = to.max(resumes + self.reconnection + self.quarantine);
                }
            }
        } else if !span.fault.has(Effect::Stall) && !span.fault.has(Effect::Latency) {
            return None;
        }
        Some(Span { to, ..span.clone() })
    }

    /// If no client is running at this time, returns when the next one starts.
    fn next_start(&self, at: Micros) -> Option<Micros> {
        let starts = self.lives.values().filter(|life| life.to > at).map(|life| life.from);
        starts.min().filter(|start| *start > at)
    }

    pub(super) fn during(&self, effect: Effect, period: Period) -> impl Iterator<Item = &Span> {
        self.spans.iter().filter(move |span| span.fault.has(effect) && span.overlaps(period))
    }

    pub(super) fn any(&self, effect: Effect, period: Period) -> bool {
        self.during(effect, period).next().is_some()
    }

    /// Whether no quorum exists without the nodes of these faults.
    pub(super) fn leave_no_quorum<'a>(&self, spans: impl Iterator<Item = &'a Span>) -> bool {
        let nodes: BTreeSet<_> = spans.flat_map(|span| &span.fault.nodes).collect();
        nodes.len() >= self.nodes - self.nodes / 2
    }

    pub(super) fn outages(&self, period: Period) -> impl Iterator<Item = &Span> {
        self.outages.iter().filter(move |span| span.overlaps(period))
    }

    /// Whether the client must have been able to acquire locks throughout the period.
    pub(super) fn is_calm(&self, client: ClientId, period: Period) -> bool {
        let Some(life) = self.lives.get(&client) else { return false };
        // A new deployment can start with a quarantine.
        let max_start = if self.is_first(life) { 70 * SECOND } else { 0 } + self.reconnection;
        life.ready.min(life.from + max_start) <= period.0
            && period.1 <= life.to
            && !self.leave_no_quorum(self.outages(period).filter(|span| span.affects(client)))
    }

    fn is_first(&self, life: &Life) -> bool {
        self.lives.values().all(|other| other.ready >= life.from)
    }

    /// Whether the client may have been unable to complete a request at some time in the period.
    pub(super) fn is_disturbed(&self, client: ClientId, period: Period) -> bool {
        self.lives.get(&client).is_none_or(|life| life.to <= period.1)
            || self.outages(period).any(|span| span.affects(client))
    }

    pub(super) fn released(&self, clients: &[ClientId]) -> Option<Excuse> {
        let is_released = |client| self.lives.get(client).is_some_and(|life| life.is_released);
        clients.iter().any(is_released).then_some(Excuse::ReleasedClient)
    }

    pub(super) fn any_released(&self) -> Option<Excuse> {
        self.lives.values().any(|life| life.is_released).then_some(Excuse::ReleasedClient)
    }

    /// Returns why a lock may have been taken from its holder in the period.
    pub(super) fn broken_assumption(&self, lock: &str, period: Period) -> Option<Excuse> {
        // However late the command runs, it only frees the holder that it read at its start.
        let mut freed =
            self.during(Effect::ForcedRelease, period).filter(|span| span.from >= period.0);
        let excuses = [
            (freed.any(|span| span.fault.lock.as_deref() == Some(lock)), Excuse::ForcedRelease),
            (self.any(Effect::ClockJump, period), Excuse::ClockJump),
            (self.any(Effect::PausedLeader, period), Excuse::PausedLeader),
            (self.any(Effect::UndetectedLoss, period), Excuse::UndetectedLoss),
            (self.is_total_loss(period), Excuse::TotalLoss),
        ];
        excuses.into_iter().find_map(|(applies, excuse)| applies.then_some(excuse))
    }

    /// Whether the client had acquired a lock before each loss of all data in the period.
    pub(super) fn witnessed_losses(&self, client: ClientId, period: Period) -> bool {
        let ready = self.lives.get(&client).map_or(Micros::MAX, |life| life.ready);
        self.during(Effect::Emptied, period).all(|span| ready < span.from)
    }

    /// Whether every node was emptied, and a client that had seen none of them before connected.
    fn is_total_loss(&self, period: Period) -> bool {
        let emptied: Vec<_> = self.during(Effect::Emptied, period).collect();
        let nodes: BTreeSet<_> = emptied.iter().flat_map(|span| &span.fault.nodes).collect();
        let first = emptied.iter().map(|span| span.from).min().unwrap_or_default();
        let is_new = |life: &Life| life.ready >= first && life.from <= period.1;
        !self.detects_total_loss && nodes.len() == self.nodes && self.lives.values().any(is_new)
    }
}

fn spans(history: &History) -> Vec<Span> {
    let (mut spans, mut indices) = (Vec::new(), BTreeMap::new());
    for entry in &history.entries {
        if let Event::FaultBegan { id, fault } = &entry.event {
            indices.insert(id, spans.len());
            spans.push(Span { fault: fault.clone(), from: entry.at, to: history.end() });
        } else if let Event::FaultEnded { id } = &entry.event {
            indices.get(id).into_iter().for_each(|index| spans[*index].to = entry.at);
        } else if let Event::Stalled { since } = entry.event {
            let (name, effects) = (String::new(), vec![Effect::Stall]);
            let (nodes, client) = ((0..history.profile.nodes).collect(), Some(entry.client));
            let fault = Fault { name, effects, nodes, client, lock: None };
            spans.push(Span { fault, from: since, to: entry.at });
        }
    }
    spans.sort_by_key(|span| span.from);
    spans
}

fn lives(history: &History) -> BTreeMap<ClientId, Life> {
    let (mut lives, mut killed, end) = (BTreeMap::new(), BTreeSet::new(), history.end());
    for entry in &history.entries {
        let mut client = entry.client;
        if let Event::Started { is_released } = entry.event {
            // A process can record its start just after the runner has recorded its kill.
            let to = if killed.contains(&client) { entry.at } else { end };
            lives.insert(client, Life { from: entry.at, ready: end, to, is_released });
        }
        let mut has_ended = matches!(entry.event, Event::Stopping | Event::Exited { .. });
        if let Event::FaultBegan { fault, .. } = &entry.event {
            (client, has_ended) = (fault.client.unwrap_or_default(), fault.has(Effect::Killed));
            killed.extend(has_ended.then_some(client));
        }
        let Some(life) = lives.get_mut(&client) else { continue };
        if has_ended {
            life.to = life.to.min(entry.at);
        } else if let Event::Returned { call: Call::Acquire(Recipe::Probe), outcome, .. } =
            &entry.event
        {
            life.ready = life.ready.min(if *outcome == Outcome::Ok { entry.at } else { end });
        }
    }
    lives
}
