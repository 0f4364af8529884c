//! The throttle's decisions, without a clock.

use std::time::Duration;

use proptest::prelude::*;
use tokio::time::Instant;

use super::{
    Limits,
    gate::{Caller, Gate, Kind},
    path::{MIN_DELAY, Path, Sample},
    queue::Queue,
    window::{Cost, Window},
};
use crate::types::Key;

const MS: fn(u64) -> Duration = Duration::from_millis;
const MAX_DELAY: Duration = Duration::from_millis(200);
const LIMITS: Limits = Limits {
    initial: 0,
    ceiling: 1024,
    min_delay: MIN_DELAY,
    max_delay: MAX_DELAY,
    max_rise: MIN_DELAY,
};

/// A window whose requests are all answered together.
struct Rounds {
    window: Window,
    now: Instant,
}

impl Rounds {
    fn new() -> Self {
        let now = Instant::now();
        Self { window: Window::new(0, 1024, now), now }
    }

    /// Starts up to `wanted` attempts, and answers them with this `load`. Returns how many fitted.
    fn send(&mut self, wanted: usize, load: f64) -> usize {
        let cost = Cost::attempt("lock");
        let sent = self.now;
        let mut started = 0;
        while started < wanted && self.window.has_room(cost, Cost::default(), sent) {
            self.window.start(cost, sent);
            started += 1;
        }

        self.now += MS(1);
        let sample = Sample { round_trip: MS(1), load, has_moved: false };
        for _ in 0..started {
            self.window.finish(cost, sent, Some(sample), self.now, || 1.0);
        }
        started
    }

    fn fill(&mut self, load: f64) -> usize {
        self.send(usize::MAX, load)
    }

    fn grown() -> Self {
        let mut rounds = Self::new();
        while rounds.fill(0.0) < 512 {}
        rounds
    }
}

#[test]
fn window_doubles_up_to_half_the_ceiling() {
    let mut rounds = Rounds::new();
    let sizes = [0; 9].map(|_| rounds.fill(0.0));
    assert_eq!(sizes[..4], [4, 8, 16, 32]);
    assert_eq!(sizes[7..], [512, 512]);
}

#[test]
fn long_names_take_more_of_the_window() {
    let mut rounds = Rounds::new();
    let cost = Cost::attempt(&"x".repeat(200));
    rounds.window.start(cost, rounds.now);
    assert!(!rounds.window.has_room(cost, Cost::default(), rounds.now));
}

#[test]
fn window_does_not_grow_beyond_its_use() {
    let mut rounds = Rounds::new();
    for _ in 0..100 {
        rounds.send(10, 0.0);
    }
    assert!(rounds.fill(0.0) <= 40);
}

#[test]
fn late_replies_halve_the_window_once_per_round() {
    let mut rounds = Rounds::grown();
    assert_eq!([0; 3].map(|_| rounds.fill(5.0)), [512, 256, 128]);
}

#[test]
fn one_delay_causes_no_pause_and_a_second_does() {
    let mut rounds = Rounds::new();
    assert_eq!([0; 3].map(|_| rounds.send(1, 50.0)), [1, 1, 0]);
}

#[test]
fn pause_is_bounded_and_ends_with_the_overload() {
    let mut rounds = Rounds::new();
    for _ in 0..20 {
        assert_eq!(rounds.send(1, 50.0), 1);
        rounds.now += MS(2_500);
    }

    let recovered = rounds.now;
    while rounds.fill(0.0) < 100 {}
    assert!(rounds.now - recovered < MS(3_000));
}

#[test]
fn window_starts_small_after_an_outage_or_without_use() {
    let mut rounds = Rounds::grown();
    rounds.window.restart();
    assert_eq!(rounds.fill(0.0), 4);

    let mut rounds = Rounds::grown();
    rounds.now += MS(5_000);
    assert_eq!(rounds.fill(0.0), 4);
}

/// Returns the sample of each round, whose latencies are in milliseconds.
fn samples(latencies: &[u64]) -> Vec<Sample> {
    let mut path = Path::new(LIMITS);
    let mut now = Instant::now();
    let round = |latency: &u64| {
        let sent = now;
        now += MS(*latency);
        path.answered(sent, now, MAX_DELAY)
    };
    latencies.iter().map(round).collect()
}

fn lateness(latencies: &[u64]) -> Vec<bool> {
    samples(latencies).into_iter().map(Sample::is_late).collect()
}

#[test]
fn distant_node_is_not_late() {
    assert_eq!(lateness(&[300, 330, 500]), [false; 3]);
}

#[test]
fn steady_latency_is_distance_until_a_faster_reply() {
    assert_eq!(lateness(&[2, 300, 300, 300, 300]), [false, true, true, false, false]);
    assert!(samples(&[2, 300, 300, 300, 2, 300]).last().unwrap().is_late());
}

#[test]
fn harmless_jitter_raises_the_target_and_a_harmful_delay_lowers_it() {
    let mut latencies = vec![2, 250, 180, 10, 170, 20, 190, 5, 150];
    assert!(!samples(&latencies).last().unwrap().is_late());

    latencies.extend([400, 2, 500, 2, 150]);
    assert!(samples(&latencies).last().unwrap().is_late());
}

const SLOWER: [u64; 8] = [110, 150, 100, 140, 105, 150, 120, 145];

#[test]
fn slower_link_soon_shows_little_load() {
    let samples = samples(&[&[2], &SLOWER[..]].concat());
    let late = samples.iter().filter(|sample| sample.is_late()).count();
    assert!(late <= 2 && samples[4..].iter().all(|sample| sample.load < 0.6), "{samples:?}");
}

#[test]
fn same_delays_show_a_queue_for_five_seconds_after_a_severe_one() {
    let samples = samples(&[&[2, 250], &SLOWER.repeat(6)[..]].concat());
    let loads: Vec<_> = samples.iter().map(|sample| sample.load).collect();
    assert!(loads[2..40].iter().all(|load| *load > 0.6), "{loads:?}");
    assert!(loads[44..].iter().all(|load| *load < 0.6), "{loads:?}");
}

#[test]
fn reply_that_a_prompt_one_has_overtaken_is_not_late() {
    let (mut path, start) = (Path::new(LIMITS), Instant::now());
    let mut is_late =
        |sent, answered| path.answered(start + MS(sent), start + MS(answered), MAX_DELAY).is_late();
    assert_eq!([is_late(10, 12), is_late(0, 2_000), is_late(20, 2_020)], [false, false, true]);
}

/// A queue whose callers are numbered by their arrival.
struct Callers {
    queue: Queue<()>,
    now: Instant,
    arrivals: u64,
}

impl Callers {
    fn new() -> Self {
        Self { queue: Queue::default(), now: Instant::now(), arrivals: 0 }
    }

    fn arrive(&mut self, names: &str) {
        for name in names.chars() {
            self.queue.push((Key::new(&name.to_string()), self.arrivals), self.now, ());
            self.arrivals += 1;
        }
    }

    fn next(&mut self) -> Option<(Key, u64)> {
        let id = self.queue.next(self.now)?.0.clone();
        self.queue.take(&id);
        Some(id)
    }

    fn names(&mut self) -> String {
        std::iter::from_fn(|| self.next()).map(|(key, _)| key.as_str().to_owned()).collect()
    }
}

#[test]
fn names_take_turns() {
    let mut callers = Callers::new();
    callers.arrive("aaaabc");
    assert_eq!(callers.names(), "abcaaa");
}

#[test]
fn late_callers_get_every_third_turn() {
    let mut callers = Callers::new();
    callers.arrive("AB");
    callers.now += MS(2_000);
    callers.arrive("cdefg");
    assert_eq!(callers.names(), "cdAefBg");
}

#[test]
fn callers_are_late_sooner_after_one_has_given_up() {
    for (has_given_up, order) in [(false, "Bc"), (true, "cB")] {
        let mut callers = Callers::new();
        if has_given_up {
            callers.arrive("A");
        }
        callers.now += MS(500);
        callers.arrive("B");
        callers.now += MS(500);
        callers.queue.leave(&(Key::new("A"), 0), callers.now);
        callers.arrive("c");
        assert_eq!(callers.names(), order);
    }
}

proptest! {
    #[test]
    fn callers_of_one_name_keep_their_order_and_none_is_lost(
        steps in prop::collection::vec(("[a-d]{0,3}", 0..1_500_u64, 0..4_usize), 0..40),
    ) {
        let mut callers = Callers::new();
        let mut served = Vec::new();
        for (names, pause, turns) in steps {
            callers.arrive(&names);
            callers.now += MS(pause);
            served.extend((0..turns).filter_map(|_| callers.next()));
        }
        served.extend(std::iter::from_fn(|| callers.next()));

        prop_assert_eq!(u64::try_from(served.len()), Ok(callers.arrivals));
        served.sort_by(|(a, _), (b, _)| a.cmp(b));
        prop_assert!(served.is_sorted());
    }
}

/// Queues 20 callers of each kind, which are their own wakers.
fn gate_with(kinds: &[Kind], now: Instant) -> Gate<Kind> {
    let mut gate = Gate::new(LIMITS, now);
    for (arrival, kind) in (0..).zip(kinds.iter().flat_map(|kind| [*kind; 20])) {
        let id = (Key::new(&arrival.to_string()), arrival);
        gate.enqueue(&Caller { kind, cost: Cost::attempt("lock"), id, since: now }, kind);
    }
    gate
}

fn offers(gate: &mut Gate<Kind>, is_outage: bool, now: Instant) -> Vec<Kind> {
    std::iter::from_fn(|| gate.offer(is_outage, now)).collect()
}

#[test]
fn poll_does_not_wait_behind_new_waiters() {
    let now = Instant::now();
    let mut gate = gate_with(&[Kind::New, Kind::Poll], now);
    assert_eq!(offers(&mut gate, false, now), [Kind::Poll, Kind::Poll, Kind::New, Kind::Poll]);
}

#[test]
fn outage_admits_one_waiter_at_a_time() {
    let now = Instant::now();
    let mut gate = gate_with(&[Kind::New], now);
    assert_eq!(offers(&mut gate, true, now), [Kind::New]);
    assert_eq!(offers(&mut gate, true, now + MS(19)), []);
    assert_eq!(offers(&mut gate, true, now + MS(20)), [Kind::New]);
}

#[test]
fn offers_that_are_not_accepted_lapse_without_widening_the_window() {
    let now = Instant::now();
    let mut gate = gate_with(&[Kind::New], now);
    assert_eq!(offers(&mut gate, false, now).len(), 4);
    gate.lapse_offers();
    assert_eq!(offers(&mut gate, false, now).len(), 4);

    let accepted = (0..8).filter(|_| gate.accept(Cost::attempt("lock"), now));
    assert_eq!(accepted.count(), 4);
}
