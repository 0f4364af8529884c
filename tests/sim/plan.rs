//! Shrinkable schedules of operations and faults, derived from a seed.

use quorumlock::sim::{LinkFaults, Persistence};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::contended::{CONTENDED_SEEDS, contended};

/// Seeds from this value upwards enable request batching.
pub(crate) const BATCHED_SEEDS: u64 = 1 << 32;

/// One schedule.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) masters: usize,
    pub(crate) persistence: Persistence,
    /// The fleet's `max_ttl`, which determines the quarantine duration.
    pub(crate) max_ttl_ms: u64,
    /// How long a fencing counter is retained.
    pub(crate) fence_idle_ms: u64,
    /// Whether the fleet is bootstrapped before the schedule starts.
    pub(crate) is_bootstrapped: bool,
    pub(crate) clients: Vec<ClientPlan>,
    /// The faults and their times in milliseconds, in chronological order.
    pub(crate) faults: Vec<(u64, Fault)>,
}

#[derive(Clone, Debug)]
pub(crate) struct ClientPlan {
    /// The client's clock drift, in parts per million.
    pub(crate) ppm: i32,
    /// The latency range to every master in the absence of faults.
    pub(crate) latency_ms: (u64, u64),
    pub(crate) connect_timeout_ms: u64,
    pub(crate) node_timeout_ms: u64,
    pub(crate) operations: Vec<Operation>,
    /// Whether the client shuts down after its operations.
    pub(crate) shuts_down: bool,
}

/// One acquire-release cycle.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) pause_ms: u64,
    pub(crate) resource: u8,
    pub(crate) ttl_ms: u64,
    pub(crate) wait_ms: u64,
    /// The caller cancels the acquire after this time.
    pub(crate) cancel_after_ms: Option<u64>,
    pub(crate) hold_ms: u64,
    /// Whether the holder reads the validity once and relies on it, without listening for a loss.
    pub(crate) relies: bool,
    pub(crate) extend: Option<Extension>,
    pub(crate) stall: Option<Stall>,
    pub(crate) renewed: bool,
    /// Whether to request a fencing token.
    pub(crate) fenced: bool,
    pub(crate) max_hold_ms: Option<u64>,
    pub(crate) end: End,
}

/// A manual extension, followed by a further hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extension {
    pub(crate) ttl_ms: u64,
    pub(crate) hold_ms: u64,
}

/// A process pause, usually in the middle of a round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    /// Whether the pause interrupts the extension instead of the acquisition.
    pub(crate) in_extension: bool,
    pub(crate) after_ms: u64,
    pub(crate) for_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum End {
    Release,
    Drop,
    /// The release future is dropped after this many milliseconds.
    AbandonedRelease(u64),
}

#[derive(Clone, Debug)]
pub(crate) enum Fault {
    Freeze(usize),
    Thaw(usize),
    Crash(usize),
    Restart(usize),
    Link { client: usize, node: usize, faults: LinkFaults },
    Reset { client: usize, node: usize },
    Pause(usize),
    Resume(usize),
    Kill(usize),
    FlushScripts(usize),
    ClockRate { node: usize, ppm: i32 },
    FlushAll(usize),
    Deny { node: usize, command: &'static str },
    // These break assumptions.
    ClockJump { node: usize, ms: i64 },
    DeleteKeys(usize),
}

const LAST_FAULT_MS: u64 = 4_000;

impl Plan {
    /// Returns whether clients may kill their stale connections. If not, stale requests can run
    /// late and leave keys.
    pub(crate) fn may_kill(&self) -> bool {
        self.seed / 4 % 4 != 3
    }

    /// Derives a schedule from a seed. Two in three preserve all safety assumptions.
    pub(crate) fn of_seed(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let breaks_assumptions = rng.random_ratio(1, 3);
        let masters = *pick(rng, &[5, 5, 5, 5, 3, 3, 4, 2, 1, 7]);
        let persistence =
            *pick(rng, &[Persistence::None, Persistence::EverySec, Persistence::Always]);
        // A short value lets quarantines end within the schedule. A long one lets locks outlive it.
        let max_ttl_ms = *pick(rng, &[1_500, 1_500, MAX_TTL_MS]);
        let fence_idle_ms = *pick(rng, &[100, 1_000, 86_400_000]);
        let is_bootstrapped = !rng.random_ratio(1, 10);
        let clients: Vec<ClientPlan> =
            (0..3).map(|_| ClientPlan::random(rng, max_ttl_ms)).collect();
        let mut faults: Vec<(u64, Fault)> =
            (0..masters).map(|node| (0, clock_rate(rng, node))).collect();
        for _ in 0..rng.random_range(5..=14) {
            faults.extend(fault_and_end(rng, masters, &clients, breaks_assumptions));
        }
        faults.sort_by_key(|(at, _)| *at);
        let plan = Self {
            seed,
            masters,
            persistence,
            max_ttl_ms,
            fence_idle_ms,
            is_bootstrapped,
            clients,
            faults,
        };
        if seed / CONTENDED_SEEDS == 1 { contended(plan) } else { plan }
    }

    /// Returns a copy with only the faults and operations at the given indices.
    pub(crate) fn only(&self, faults: &[usize], operations: &[usize]) -> Self {
        let mut plan = self.clone();
        plan.faults = faults.iter().map(|place| self.faults[*place].clone()).collect();
        let mut place = 0;
        for client in &mut plan.clients {
            client.operations.retain(|_| {
                place += 1;
                operations.contains(&(place - 1))
            });
        }
        plan
    }

    /// Returns whether the network may duplicate requests to this master.
    pub(crate) fn doubles(&self, master: usize) -> bool {
        self.faults.iter().any(|(_, fault)| {
            matches!(fault, Fault::Link { node, faults, .. }
                if *node == master && faults.duplicate_request > 0)
        })
    }

    /// Whether a node loses its scripts, and a link to that node loses requests.
    pub(crate) fn may_lose_a_script_reload(&self) -> bool {
        let faults = || self.faults.iter().map(|(_, fault)| fault);
        faults().any(|fault| {
            matches!(fault, Fault::Link { node, faults: link, .. } if link.lose_request > 0
                && faults().any(|other| matches!(other, Fault::FlushScripts(flushed) if flushed == node)))
        })
    }

    pub(crate) fn has_late_duplicates(&self) -> bool {
        let is_late = |fault: &Fault| matches!(fault, Fault::Link { faults, .. } if faults.duplicate_delay_ms > 0);
        self.faults.iter().any(|(_, fault)| is_late(fault))
    }

    pub(crate) fn operations(&self) -> usize {
        self.clients.iter().map(|client| client.operations.len()).sum()
    }
}

impl ClientPlan {
    fn random(rng: &mut StdRng, max_ttl_ms: u64) -> Self {
        Self {
            // With the masters' rates below, clocks differ by less than the 1 % that is allowed for.
            ppm: rng.random_range(-2_000..=2_000),
            latency_ms: *pick(rng, &[(1, 1), (1, 3), (2, 12)]),
            connect_timeout_ms: *pick(rng, &[200, 1_000, 5_000]),
            node_timeout_ms: rng.random_range(10..=60),
            operations: (0..4).map(|_| Operation::random(rng, max_ttl_ms)).collect(),
            shuts_down: rng.random_ratio(1, 5),
        }
    }
}

impl ClientPlan {
    pub(crate) fn healthy_link(&self) -> LinkFaults {
        LinkFaults::latency(self.latency_ms.0, self.latency_ms.1)
    }
}

impl Operation {
    fn random(rng: &mut StdRng, max_ttl_ms: u64) -> Self {
        Self {
            pause_ms: rng.random_range(0..=200),
            resource: rng.random_range(0..2),
            // A short TTL expires while the lock is held. A long one exposes leaked keys.
            ttl_ms: if rng.random_ratio(1, 4) { max_ttl_ms } else { rng.random_range(100..=1_500) },
            wait_ms: *pick(rng, &[0, 0, 50, 300, 1_000]),
            cancel_after_ms: rng.random_ratio(1, 5).then(|| rng.random_range(0..=40)),
            hold_ms: *pick(rng, &[0, 1, 10, 100, 400, 1_600]),
            relies: rng.random_ratio(1, 4),
            extend: rng.random_ratio(1, 3).then(|| Extension {
                ttl_ms: rng.random_range(100..=1_500),
                hold_ms: *pick(rng, &[0, 10, 400, 1_600]),
            }),
            stall: rng.random_ratio(1, 8).then(|| Stall {
                in_extension: rng.random_ratio(1, 2),
                after_ms: rng.random_range(0..=8),
                for_ms: *pick(rng, &[20, 200, 1_700]),
            }),
            renewed: rng.random_ratio(1, 2),
            fenced: rng.random_ratio(1, 2),
            max_hold_ms: rng.random_ratio(1, 6).then(|| rng.random_range(50..=1_000)),
            end: match rng.random_range(0..4) {
                0 | 1 => End::Release,
                2 => End::Drop,
                _ => End::AbandonedRelease(rng.random_range(0..=10)),
            },
        }
    }
}

/// Generates a fault and, in most cases, its recovery.
fn fault_and_end(
    rng: &mut StdRng,
    masters: usize,
    clients: &[ClientPlan],
    breaks_assumptions: bool,
) -> Vec<(u64, Fault)> {
    let from = rng.random_range(0..LAST_FAULT_MS);
    let to = from + *pick(rng, &[5, 30, 100, 300, 1_000, 2_500]);
    let node = rng.random_range(0..masters);
    let client = rng.random_range(0..clients.len());
    let link = |node, faults| Fault::Link { client, node, faults };
    let healthy = clients[client].healthy_link();
    let kinds = if breaks_assumptions { 13 } else { 11 };
    match rng.random_range(0..kinds) {
        0 => vec![(from, Fault::Freeze(node)), (to, Fault::Thaw(node))],
        1 => vec![(from, Fault::Crash(node)), (to, Fault::Restart(node))],
        2 | 3 => {
            vec![(from, link(node, link_faults(rng))), (to, link(node, healthy))]
        }
        4 => {
            // A whole client is cut off from several masters, one way or both.
            let faults = link_faults(rng);
            (0..masters)
                .filter(|_| rng.random_ratio(2, 3))
                .flat_map(|node| [(from, link(node, faults)), (to, link(node, healthy))])
                .collect()
        }
        5 if rng.random_ratio(1, 2) => vec![(from, Fault::Reset { client, node })],
        5 => (0..3)
            .flat_map(|time| slow_resets(rng, from + 400 * time, client, masters, healthy))
            .collect(),
        6 => vec![(from, Fault::Pause(client)), (to, Fault::Resume(client))],
        7 if rng.random_ratio(1, 2) => flushes(rng, from, client, masters, healthy),
        7 => vec![(from, Fault::FlushScripts(node))],
        8 => vec![(from, clock_rate(rng, node))],
        9 if rng.random_ratio(1, 4) => vec![(from, Fault::Kill(client))],
        // A majority at once.
        9 => (0..=masters / 2)
            .flat_map(|node| [(from, Fault::Freeze(node)), (to, Fault::Thaw(node))])
            .collect(),
        10 => vec![(from, Fault::FlushAll(node))],
        11 => vec![(from, Fault::ClockJump { node, ms: rng.random_range(-3_000..=3_000) })],
        _ => vec![(from, Fault::DeleteKeys(node))],
    }
}

/// Resets high-latency connections twice, so that requests on old connections may arrive after
/// those on new ones.
fn slow_resets(
    rng: &mut StdRng,
    from: u64,
    client: usize,
    masters: usize,
    healthy: LinkFaults,
) -> Vec<(u64, Fault)> {
    let (first, second) = (from + rng.random_range(0..=60), from + rng.random_range(60..=200));
    let slow = LinkFaults::latency(1, 600);
    let of_master = |node| {
        let (link, reset) =
            (|faults| Fault::Link { client, node, faults }, Fault::Reset { client, node });
        [(from, link(slow)), (first, reset.clone()), (second, reset), (second, link(healthy))]
    };
    (0..masters).flat_map(of_master).collect()
}

/// Flushes the scripts repeatedly while replies to a client are delayed.
fn flushes(
    rng: &mut StdRng,
    from: u64,
    client: usize,
    masters: usize,
    healthy: LinkFaults,
) -> Vec<(u64, Fault)> {
    let link = |node, faults| Fault::Link { client, node, faults };
    let slow = (0..masters).map(|node| (from, link(node, LinkFaults::latency(1, 60))));
    let end = (0..masters).map(|node| (from + 1_200, link(node, healthy)));
    let flush = (0..6 * masters)
        .map(|time| (from + rng.random_range(0..=1_200), Fault::FlushScripts(time % masters)));
    slow.chain(end).chain(flush).collect()
}

fn clock_rate(rng: &mut StdRng, node: usize) -> Fault {
    Fault::ClockRate { node, ppm: rng.random_range(-5_000..=5_000) }
}

fn link_faults(rng: &mut StdRng) -> LinkFaults {
    let mut faults = LinkFaults::latency(1, *pick(rng, &[1, 5, 40, 300]));
    match rng.random_range(0..7) {
        0 => faults.block_requests = true,
        1 => faults.block_replies = true,
        2 => (faults.block_requests, faults.block_replies) = (true, true),
        3 => faults.lose_reply = *pick(rng, &[20, 60, 100]),
        4 => faults.lose_request = *pick(rng, &[20, 40, 100]),
        5 => faults.duplicate_request = *pick(rng, &[20, 100]),
        // Latency only.
        _ => {}
    }
    faults
}

/// Returns one of the scripts' optional commands for a quarter of the schedules.
pub(crate) fn denied_command(rng: &mut StdRng) -> Option<&'static str> {
    let command = *pick(rng, &["TIME", "ZADD", "ZPOPMIN", "ZREMRANGEBYLEX", "PUBLISH"]);
    rng.random_ratio(1, 4).then_some(command)
}

pub(crate) fn pick<'a, T>(rng: &mut StdRng, of: &'a [T]) -> &'a T {
    &of[rng.random_range(0..of.len())]
}

/// The longest TTL of any operation, including extensions.
const MAX_TTL_MS: u64 = 8_000;
