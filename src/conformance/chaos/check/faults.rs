//! Answers which faults were active in a period, and whether a quorum was still usable.

use std::collections::{BTreeMap, BTreeSet};

use super::super::{
    fault::{Effect, Fault},
    history::{ClientId, Event, History, Micros, SECOND, micros},
};

const MIN_RECONNECTION: Micros = SECOND / 2;
/// How long the quarantine at the start of a new deployment may delay its first clients.
const MAX_BOOTSTRAP: Micros = 70 * SECOND;

/// The start and the end of a period, both inclusive.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Period {
    pub(in super::super) from: Micros,
    pub(in super::super) to: Micros,
}

impl Period {
    pub(super) fn new(from: Micros, to: Micros) -> Self {
        Self { from, to }
    }

    /// Returns the period from the start of the history until `to`.
    pub(super) fn until(to: Micros) -> Self {
        Self { from: 0, to }
    }

    pub(super) fn instant(at: Micros) -> Self {
        Self { from: at, to: at }
    }
}

#[derive(Clone, Debug)]
pub(in super::super) struct Span {
    pub(in super::super) fault: Fault,
    /// The client that recorded the fault, or 0 for the runner.
    pub(super) recorder: ClientId,
    pub(in super::super) from: Micros,
    pub(in super::super) to: Micros,
}

impl Span {
    pub(in super::super) fn period(&self) -> Period {
        Period::new(self.from, self.to)
    }

    pub(in super::super) fn overlaps(&self, period: Period) -> bool {
        self.from <= period.to && period.from <= self.to
    }

    /// Returns the end of the fault and of the reconnection, whose backoff grows up to `limit`.
    pub(super) fn reconnected(&self, limit: Micros) -> Micros {
        if self.is_observed() {
            return self.to;
        }
        let duration = self.to - self.from;
        let backoff = (duration + MIN_RECONNECTION).min(limit);
        self.to + backoff
    }

    /// Whether a client reported this stall, as opposed to the runner injecting it.
    pub(in super::super) fn is_observed(&self) -> bool {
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
    pub(super) ready: Micros,
    /// When it was killed or began to stop.
    pub(super) to: Micros,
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
        };
        faults.outages = faults.spans.iter().filter_map(|span| faults.outage(span)).collect();
        faults
    }

    /// Extends a fault that prevents acquisitions by the time that its recovery may take.
    fn outage(&self, span: &Span) -> Option<Span> {
        let to = if span.fault.has(Effect::Quarantine) {
            self.end_of_quarantine(span)
        } else if span.fault.has(Effect::Stall) || span.fault.has(Effect::Latency) {
            span.to + self.reconnection
        } else {
            return None;
        };
        Some(Span { to, ..span.clone() })
    }

    /// Returns the latest time at which the quarantine after `span` can end.
    ///
    /// The quarantine needs a client to begin and end it, and a later fault of its node can prolong it.
    fn end_of_quarantine(&self, span: &Span) -> Micros {
        let recovery = self.reconnection + self.quarantine;
        let mut end = span.to + recovery;

        for later in &self.spans {
            let overlaps_recovery = later.to > span.to && later.from <= end;
            if !overlaps_recovery {
                continue;
            }

            let shares_a_node =
                later.fault.nodes.iter().any(|node| span.fault.nodes.contains(node));
            if shares_a_node && !self.is_harmless(later) {
                // The recovery starts over after the later fault.
                end = end.max(later.to + recovery);
            } else if let Some(client_started_at) = self.next_start(later.from) {
                // No client was running, so the recovery starts over with the next one.
                end = end.max(client_started_at + recovery);
            }
        }
        end
    }

    /// Whether the fault has no effect, and one client keeps running throughout it.
    fn is_harmless(&self, span: &Span) -> bool {
        span.fault.effects.is_empty()
            && self.lives.values().any(|life| life.from <= span.from && span.to < life.to)
    }

    /// Returns when the next client starts, or `None` if one is running at `at` or none follows.
    fn next_start(&self, at: Micros) -> Option<Micros> {
        let earliest_start =
            self.lives.values().filter(|life| life.to > at).map(|life| life.from).min()?;
        let is_running = earliest_start <= at;
        if is_running { None } else { Some(earliest_start) }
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

    pub(super) fn cover_all_nodes<'a>(&self, spans: impl Iterator<Item = &'a Span>) -> bool {
        spans.flat_map(|span| &span.fault.nodes).collect::<BTreeSet<_>>().len() == self.nodes
    }

    pub(super) fn outages(&self, period: Period) -> impl Iterator<Item = &Span> {
        self.outages.iter().filter(move |span| span.overlaps(period))
    }

    /// Returns the faults that can have delayed or failed a request of the client in the period.
    pub(super) fn delays(&self, client: ClientId, period: Period) -> impl Iterator<Item = &Span> {
        self.spans.iter().filter(move |span| {
            (span.fault.has(Effect::Stall) || span.fault.has(Effect::Latency))
                && span.affects(client)
                && span.from <= period.to
                && period.from <= span.reconnected(self.reconnection)
        })
    }

    /// Returns the faults whose nodes can have missed a write of the client: its delays, and the
    /// quarantines.
    pub(super) fn absences(&self, client: ClientId, period: Period) -> impl Iterator<Item = &Span> {
        let quarantines = self.outages(period).filter(|span| span.fault.has(Effect::Quarantine));
        self.delays(client, period).chain(quarantines)
    }

    /// Whether another client was killed in the period, which can leave its votes on any nodes.
    pub(super) fn has_killed_rival(&self, client: ClientId, period: Period) -> bool {
        self.during(Effect::Killed, period).any(|span| !span.affects(client))
    }

    /// Returns the stalls of other clients, which can leave their votes on the stalled nodes.
    pub(super) fn stalled_rivals(
        &self,
        client: ClientId,
        period: Period,
    ) -> impl Iterator<Item = &Span> {
        let stalls = self.during(Effect::Stall, period);
        stalls.filter(move |span| !span.is_observed() && !span.affects(client))
    }

    /// Whether the client must have been able to acquire locks throughout the period.
    pub(super) fn is_calm(&self, client: ClientId, period: Period) -> bool {
        let Some(life) = self.lives.get(&client) else { return false };

        // A client must work from its first grant, or once it has had enough time to start.
        let bootstrap = if self.is_first(life) { MAX_BOOTSTRAP } else { 0 };
        let ready_by = life.ready.min(life.from + bootstrap + self.reconnection);
        let is_running_throughout = ready_by <= period.from && period.to <= life.to;
        if !is_running_throughout {
            return false;
        }

        !self.leave_no_quorum(self.outages(period).filter(|span| span.affects(client)))
    }

    /// Whether the client lacks a quorum at this time, but would have one if late replies counted.
    pub(super) fn has_only_a_late_quorum(&self, client: ClientId, at: Micros) -> bool {
        let outages = || self.outages(Period::instant(at)).filter(|span| span.affects(client));
        let others = outages().filter(|span| !span.fault.has(Effect::LateReplies));
        self.leave_no_quorum(outages()) && !self.leave_no_quorum(others)
    }

    /// Whether the client started before any client had acquired a lock.
    fn is_first(&self, life: &Life) -> bool {
        self.lives.values().all(|other| other.ready >= life.from)
    }

    /// Whether the client may have been unable to complete a request at some time in the period.
    pub(super) fn is_disturbed(&self, client: ClientId, period: Period) -> bool {
        self.lives.get(&client).is_none_or(|life| life.to <= period.to)
            || self.outages(period).any(|span| span.affects(client))
    }

    /// Returns for how much of the period these faults left no quorum, with reconnections of up to `margin`.
    pub(super) fn time_without_quorum(
        &self,
        spans: &[&Span],
        margin: Micros,
        period: Period,
    ) -> Micros {
        // Cut the period wherever a fault begins or its reconnection ends.
        let mut edges = BTreeSet::new();
        for span in spans {
            edges.insert(span.from.clamp(period.from, period.to));
            edges.insert(span.reconnected(margin).clamp(period.from, period.to));
        }

        // The same faults are active from one edge to the next.
        let Some(mut from) = edges.pop_first() else { return 0 };
        let mut total = 0;
        for to in edges {
            let active =
                spans.iter().filter(|span| (span.from..span.reconnected(margin)).contains(&from));
            if self.leave_no_quorum(active.copied()) {
                total += to - from;
            }
            from = to;
        }
        total
    }

    /// Whether the client had acquired a lock before each deletion of the file in the period.
    pub(super) fn witnessed_losses(&self, client: ClientId, period: Period) -> bool {
        let ready = self.lives.get(&client).map_or(Micros::MAX, |life| life.ready);
        self.during(Effect::DeletedFile, period).all(|span| ready < span.from)
    }
}

/// Returns the period of each injected fault and of each stall that a client observed, sorted by
/// start time. A fault without a recorded end lasts until the end of the history.
fn spans(history: &History) -> Vec<Span> {
    let mut spans = Vec::new();
    let mut index_by_id = BTreeMap::new();
    for entry in &history.entries {
        if let Event::FaultBegan { id, fault } = &entry.event {
            index_by_id.insert(id, spans.len());
            spans.push(Span {
                fault: fault.clone(),
                recorder: entry.client,
                from: entry.at,
                to: history.end(),
            });
        } else if let Event::FaultEnded { id } = &entry.event {
            let Some(&index) = index_by_id.get(id) else { continue };
            spans[index].to = entry.at;
        } else if let Event::Stalled { since } = entry.event {
            // A stalled client reaches no node. The empty name marks the stall as observed rather
            // than injected.
            let fault = Fault {
                name: String::new(),
                effects: vec![Effect::Stall],
                nodes: (0..history.profile.nodes).collect(),
                client: Some(entry.client),
                lock: None,
            };
            spans.push(Span { fault, recorder: entry.client, from: since, to: entry.at });
        }
    }
    spans.sort_by_key(|span| span.from);
    spans
}

/// Returns when each client started (`from`), first acquired a lock in a probe (`ready`), and was
/// killed or began to stop (`to`). The last two default to the end of the history.
fn lives(history: &History) -> BTreeMap<ClientId, Life> {
    let end = history.end();
    let mut lives = BTreeMap::new();
    let mut killed = BTreeSet::new();

    for entry in &history.entries {
        if let Event::Started { .. } = entry.event {
            // A process can record its start just after the runner has recorded its kill. Its
            // life then ends at once.
            let to = if killed.contains(&entry.client) { entry.at } else { end };
            lives.insert(entry.client, Life { from: entry.at, ready: end, to });
        }

        // The runner records a kill, so the victim is not the client of the entry.
        if let Some(victim) = killed_client(&entry.event) {
            killed.insert(victim);
            lives.entry(victim).and_modify(|life| life.to = life.to.min(entry.at));
        }

        let Some(life) = lives.get_mut(&entry.client) else { continue };
        if let Event::Stopping | Event::Exited { .. } = entry.event {
            life.to = life.to.min(entry.at);
        } else if entry.event.is_granted_probe() {
            life.ready = life.ready.min(entry.at);
        }
    }
    lives
}

fn killed_client(event: &Event) -> Option<ClientId> {
    let Event::FaultBegan { fault, .. } = event else { return None };
    if fault.has(Effect::Killed) { fault.client } else { None }
}
