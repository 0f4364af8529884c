//! Checks that simulated and real masters reply identically to random request sequences.
//!
//! The simulated master has no latency, and its clock only advances during explicit waits.
//! Remaining TTLs must therefore agree to within the time that each side took.

#![allow(clippy::indexing_slicing, reason = "a failing test may panic")]

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use proptest::{
    prelude::*,
    test_runner::{TestCaseError, TestError, TestRunner},
};
use quorumlock::{
    Answer, FencingToken, NodeFailure, OwnerId,
    internal::{Key, Operation, Outcome, Polling},
};
use tokio::{
    runtime::{Builder, Runtime},
    time::Instant,
};

use super::conformance::RealWorld;
use crate::support::{
    admit::Admitted, conformance::World, futures::eventually_async, sim_world::SimWorld,
};

const SEQUENCES: u32 = 500;
const STEPS: usize = 30;
const LIMIT: Duration = Duration::from_secs(5);
pub(crate) const KEYS: [&str; 2] = ["test:lock:a", "test:lock:b"];
const MAX: &str = "test:max";
/// The fencing counter of each lock, and the node's high-water mark.
pub(crate) const NUMBERS: [&str; 3] = ["test:fence:a", "test:fence:b", MAX];
/// Counter values near step boundaries and numeric limits, and invalid values.
const TEXTS: [&str; 19] = [
    "0",
    "1",
    "2",
    "62",
    "63",
    "64",
    "65",
    "70",
    "127",
    "128",
    "129",
    "700",
    "9007199254740925",
    "9007199254740927",
    "9007199254740928",
    "9007199254740990",
    "9007199254740991",
    "9007199254740992",
    "-1",
];
pub(crate) const OWNERS: usize = 3;
/// Spaced widely enough that elapsed time cannot change their order.
const TTLS_MS: [u64; 3] = [20_000, 40_000, 60_000];

#[derive(Clone, Debug)]
enum Step {
    Send(TestOperation),
    /// Sets a key directly, to an owner's value or a foreign one.
    Set(&'static str, Option<usize>, Option<Duration>),
    SetList(&'static str),
    /// Sets a counter directly.
    SetNumber(&'static str, &'static str, Option<Duration>),
    /// Sets a key and lets it expire.
    Lapse(&'static str),
    Delete(&'static str),
    FlushScripts,
    LoadScripts,
    /// Admits the node again if it lost its admission.
    Admit,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum TestOperation {
    Acquire { key: &'static str, owner: usize, ttl_ms: u64, idle_ms: u64, number: u32 },
    Extend { key: &'static str, owner: usize, ttl_ms: u64 },
    Release { key: &'static str, owner: usize },
    Raise { key: &'static str, owner: usize, token: u64 },
    Refill { key: &'static str, owner: usize, token: u64 },
    Ping,
}

pub(crate) fn any_operation() -> impl Strategy<Value = TestOperation> {
    let (key, owner) = (|| prop::sample::select(&KEYS[..]), || 0..OWNERS);
    let ttl = || prop::sample::select(&TTLS_MS[..]);
    // Two out of three requests are fenced.
    let idle = || prop::sample::select(vec![0, TTLS_MS[2], TTLS_MS[2]]);
    // Shrinking prefers earlier alternatives.
    prop_oneof![
        1 => Just(TestOperation::Ping),
        28 => (key(), owner(), ttl(), idle(), 0..3_u32).prop_map(
            |(key, owner, ttl_ms, idle_ms, number)| {
                TestOperation::Acquire { key, owner, ttl_ms, idle_ms, number }
            },
        ),
        4 => (key(), owner(), ttl())
            .prop_map(|(key, owner, ttl_ms)| TestOperation::Extend { key, owner, ttl_ms }),
        4 => (key(), owner()).prop_map(|(key, owner)| TestOperation::Release { key, owner }),
        2 => (key(), owner(), any_token())
            .prop_map(|(key, owner, token)| TestOperation::Raise { key, owner, token }),
        2 => (key(), owner(), any_token())
            .prop_map(|(key, owner, token)| TestOperation::Refill { key, owner, token }),
    ]
}

fn any_token() -> impl Strategy<Value = u64> {
    prop_oneof![1..130_u64, Just(FencingToken::MAX.get())]
}

fn any_step() -> impl Strategy<Value = Step> {
    let key = || prop::sample::select(&KEYS[..]);
    let ttl = || prop::sample::select(&TTLS_MS[..]).prop_map(Duration::from_millis);
    let number = || prop::sample::select(&NUMBERS[..]);
    let keys = || prop_oneof![key(), number()];
    prop_oneof![
        60 => any_operation().prop_map(Step::Send),
        12 => (key(), prop::option::of(0..OWNERS), prop::option::of(ttl()))
            .prop_map(|(key, owner, ttl)| Step::Set(key, owner, ttl)),
        16 => (number(), prop::sample::select(&TEXTS[..]), prop::option::of(ttl()))
            .prop_map(|(key, text, ttl)| Step::SetNumber(key, text, ttl.filter(|_| key != MAX))),
        4 => keys().prop_map(Step::SetList),
        2 => keys().prop_map(Step::Lapse),
        6 => keys().prop_map(Step::Delete),
        3 => Just(Step::FlushScripts),
        3 => Just(Step::LoadScripts),
        8 => Just(Step::Admit),
    ]
}

/// One kind of master, and a link to it.
struct Side<W: World> {
    // Must be dropped first, because its destructor expects the link to be open.
    world: W,
    link: Admitted,
    runtime: Arc<Runtime>,
}

/// One master's results for one sequence.
#[derive(Debug)]
struct Said {
    /// The reply to each request, followed by a final probe of each key.
    outcomes: Vec<Outcome>,
    keys: Vec<Found>,
    took: Duration,
}

/// The final state of a key.
#[derive(Debug)]
struct Found {
    /// The value, if the key is a string.
    value: Option<String>,
    pttl: i64,
}

impl<W: World> Side<W> {
    fn new(mut runtime: Builder, world: impl FnOnce() -> W) -> Self {
        let runtime = runtime.enable_all().build().expect("a runtime");
        let (world, link) = runtime.block_on(async {
            let world = world();
            let link = world.node().connect(&[]).await.expect("a connection");
            let link = Admitted::admit(link).await.with_identity("me");
            (world, link)
        });
        Self { world, link, runtime: Arc::new(runtime) }
    }

    fn run(&mut self, steps: &[Step], owners: &[OwnerId], now: impl Fn(&W) -> Duration) -> Said {
        let started = now(&self.world);
        let runtime = Arc::clone(&self.runtime);
        let (outcomes, keys) = runtime.block_on(self.play(steps, owners));
        Said { outcomes, keys, took: now(&self.world).saturating_sub(started) }
    }

    async fn play(&mut self, steps: &[Step], owners: &[OwnerId]) -> (Vec<Outcome>, Vec<Found>) {
        let world = &self.world;
        let (mut outcomes, mut keys) = (Vec::new(), Vec::new());
        for key in KEYS.iter().chain(&NUMBERS).chain(&["test:wait:a", "test:wait:b"]) {
            world.delete(key);
        }
        world.flush_scripts();
        self.link.admit_again().await;
        for step in steps {
            match step {
                Step::Send(request) => {
                    let operation = request.operation(owners);
                    outcomes.push(self.link.call(&operation, LIMIT).await);
                }
                Step::Set(key, owner, ttl) => {
                    let value =
                        owner.map_or_else(|| "another".into(), |o| format!("{}@me", owners[o]));
                    world.set(key, &value, *ttl);
                }
                Step::SetNumber(key, text, ttl) => {
                    world.delete(key);
                    world.set(key, text, *ttl);
                }
                Step::SetList(key) => {
                    world.delete(key);
                    world.set_list(key);
                }
                Step::Lapse(key) => {
                    world.set(key, "another", Some(Duration::from_millis(1)));
                    eventually_async("the end of the ttl", LIMIT, || world.pttl(key) == -2).await;
                }
                Step::Delete(key) => world.delete(key),
                Step::FlushScripts => world.flush_scripts(),
                Step::LoadScripts => self.link.load_scripts().await,
                Step::Admit => {
                    // A node with an invalid high-water mark cannot be admitted.
                    world.delete(MAX);
                    self.link.admit_again().await;
                }
            }
        }
        self.link.load_scripts().await;
        let unknown_owner = OwnerId::random();
        for name in KEYS.into_iter().chain(NUMBERS) {
            let look = Operation::Release { key: Key::new(name), owner: unknown_owner };
            let outcome = self.link.call(&look, LIMIT).await;
            let value = if outcome.is_ok() { world.get(name) } else { None };
            outcomes.push(outcome);
            keys.push(Found { value, pttl: world.pttl(name) });
        }
        (outcomes, keys)
    }
}

impl Step {
    fn request(&mut self) -> Option<&mut TestOperation> {
        if let Self::Send(request) = self { Some(request) } else { None }
    }
}

impl TestOperation {
    pub(crate) fn operation(self, owners: &[OwnerId]) -> Operation {
        let (key, idle_ms) = (Key::new, TTLS_MS[2]);
        match self {
            Self::Acquire { key: name, owner, ttl_ms, idle_ms, number } => {
                let owner = owners[owner];
                Operation::Acquire {
                    key: key(name),
                    owner,
                    ttl_ms,
                    idle_ms,
                    number,
                    // One owner breaks ties, or polls.
                    polling: (owner == owners[0]).then_some(match (number, idle_ms) {
                        (0, _) => Polling::Wait,
                        (_, 0) => Polling::LeaveTie,
                        _ => Polling::BreakTie,
                    }),
                }
            }
            Self::Extend { key: name, owner, ttl_ms } => {
                Operation::Extend { key: key(name), owner: owners[owner], ttl_ms }
            }
            Self::Release { key: name, owner } => {
                Operation::Release { key: key(name), owner: owners[owner] }
            }
            Self::Raise { key: name, owner, token } => {
                let (owner, token) = (owners[owner], FencingToken::new(token));
                Operation::Raise { key: key(name), owner, idle_ms, token }
            }
            Self::Refill { key: name, owner, token } => {
                let (owner, token) = (owners[owner], FencingToken::new(token));
                Operation::Refill { key: key(name), owner, ttl_ms: TTLS_MS[0], idle_ms, token }
            }
            Self::Ping => Operation::Ping { nonce: 7 },
        }
    }
}

/// Compares both sides' results, allowing for elapsed time.
struct Comparison<'a> {
    real: &'a Said,
    simulated: &'a Said,
}

impl Comparison<'_> {
    fn first_difference(&self) -> Option<String> {
        let (real, simulated) = (self.real, self.simulated);
        assert_eq!(
            real.outcomes.len(),
            simulated.outcomes.len(),
            "both received the same requests"
        );
        let outcomes = real.outcomes.iter().zip(&simulated.outcomes).enumerate();
        let names = KEYS.iter().chain(&NUMBERS);
        let keys = names.zip(real.keys.iter().zip(&simulated.keys));
        let mut different = outcomes
            .filter(|(_, (real, simulated))| !self.is_same_outcome(real, simulated))
            .map(|(n, (real, simulated))| format!("answer {n}: {real:?} and {simulated:?}"))
            .chain(
                keys.filter(|(_, (real, simulated))| !self.is_same_key(real, simulated))
                    .map(|(key, (real, simulated))| format!("{key}: {real:?} and {simulated:?}")),
            );
        different.next()
    }

    fn is_same_outcome(&self, real: &Outcome, simulated: &Outcome) -> bool {
        let ms = |remaining: Duration| i64::try_from(remaining.as_millis()).expect("a short span");
        match (real, simulated) {
            (
                Ok(Answer::Taken { remaining: Some(real) }),
                Ok(Answer::Taken { remaining: Some(simulated) }),
            )
            | (
                Ok(Answer::Queued { remaining: Some(real) }),
                Ok(Answer::Queued { remaining: Some(simulated) }),
            ) => self.is_same_pttl(ms(*real), ms(*simulated)),
            (
                Ok(Answer::Rival { remaining: Some(real), rival, is_later }),
                Ok(Answer::Rival {
                    remaining: Some(simulated),
                    rival: other,
                    is_later: is_other_later,
                }),
            ) => {
                (rival, is_later) == (other, is_other_later)
                    && self.is_same_pttl(ms(*real), ms(*simulated))
            }
            // The real server appends the script and line number.
            (
                Err(NodeFailure::Rejected { message: real }),
                Err(NodeFailure::Rejected { message: simulated }),
            ) => real.starts_with(simulated.as_str()),
            (real, simulated) => real == simulated,
        }
    }

    fn is_same_key(&self, real: &Found, simulated: &Found) -> bool {
        real.value == simulated.value && self.is_same_pttl(real.pttl, simulated.pttl)
    }

    fn is_same_pttl(&self, real: i64, simulated: i64) -> bool {
        // Negative values mean no expiry or no key.
        if real < 0 || simulated < 0 {
            return real == simulated;
        }
        // Both start from the same TTL. Allow for the real server's millisecond rounding.
        let ms = |took: Duration| i64::try_from(took.as_millis()).expect("a short sequence");
        let least = simulated - ms(self.real.took) - 2;
        let most = simulated + ms(self.simulated.took);
        (least..=most).contains(&real)
    }
}

fn kind(outcome: &Outcome) -> &'static str {
    match outcome {
        Ok(Answer::Done) => "done",
        Ok(Answer::Missing) => "missing",
        Ok(Answer::Taken { remaining: Some(_) }) => "taken for a time",
        Ok(Answer::Taken { remaining: None }) => "taken for good",
        Ok(Answer::Rival { .. }) => "taken by a rival",
        Ok(Answer::Counted(_)) => "counted",
        Ok(Answer::Queued { .. }) => "queued",
        Err(NodeFailure::NoScript) => "script unknown",
        Err(NodeFailure::NotAdmitted { .. }) => "not admitted",
        Err(NodeFailure::Rejected { message }) if message.contains("WRONGTYPE") => "wrong type",
        Err(NodeFailure::Rejected { message }) if message.contains("beyond") => "at the limit",
        Err(NodeFailure::Rejected { .. }) => "no number",
        other => panic!("neither a verdict nor a refusal: {other:?}"),
    }
}

/// Ensures that each owner sends its first request only once. Nodes rely on this to skip the search
/// for an earlier queue entry.
pub(crate) fn order_first_requests<'a>(requests: impl Iterator<Item = &'a mut TestOperation>) {
    let mut asked = BTreeSet::new();
    for request in requests {
        if let TestOperation::Acquire { key, owner, number, .. } = request
            && *number > 0
            && !asked.insert((*key, *owner))
        {
            *number = 2;
        }
    }
}

#[test]
#[ignore = "slow"]
fn simulated_master_matches_a_real_server() {
    let real = RefCell::new(Side::new(Builder::new_current_thread(), RealWorld::start));
    let mut paused = Builder::new_current_thread();
    paused.start_paused(true);
    let simulated = RefCell::new(Side::new(paused, || SimWorld::start().without_latency()));
    let origin = Instant::now();
    let kinds = RefCell::new(BTreeMap::<&str, usize>::new());

    let config =
        ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(SEQUENCES) };
    let sequences = prop::collection::vec(any_step(), STEPS);
    let tested = TestRunner::new(config).run(&sequences, |mut steps| {
        order_first_requests(steps.iter_mut().filter_map(Step::request));
        let owners: Vec<OwnerId> = (0..OWNERS).map(|_| OwnerId::random()).collect();
        let real = real.borrow_mut().run(&steps, &owners, |_| origin.elapsed());
        let simulated = simulated.borrow_mut().run(&steps, &owners, SimWorld::now);
        let comparison = Comparison { real: &real, simulated: &simulated };
        if let Some(difference) = comparison.first_difference() {
            return Err(TestCaseError::fail(format!("real and simulated differ in {difference}")));
        }
        for outcome in &real.outcomes {
            *kinds.borrow_mut().entry(kind(outcome)).or_default() += 1;
        }
        Ok(())
    });
    match tested {
        Ok(()) => {}
        Err(TestError::Fail(reason, steps)) => {
            let steps =
                steps.iter().filter(|step| !matches!(step, Step::Send(TestOperation::Ping)));
            let steps: Vec<String> = steps.map(|step| format!("\n  {step:?}")).collect();
            panic!("{reason}, after all scripts were sent:{}", steps.concat());
        }
        Err(aborted) => panic!("{aborted}"),
    }
    let kinds = kinds.into_inner();
    assert!(kinds.len() == 11 && kinds.values().all(|n| *n >= 10), "one-sided: {kinds:?}");
}
