//! The test suite for implementations of [`Store`].
//!
//! [`run`] checks the rules of the trait, and then runs the `Locker` cases that this crate's own
//! backends pass: locks, waiting, readers, jobs, elections, semaphores, tickets and shutdown. Enable
//! the `conformance` feature in your `dev-dependencies`.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() {
//! use quorumlock::{conformance, store::MemoryStore};
//!
//! let store = MemoryStore::new();
//! conformance::run(move || store.clone()).await.unwrap();
//! # }
//! ```
//!
//! On a real server, the suite takes about a minute and leaves entries under a random key prefix, so
//! use a test server. `QUORUMLOCK_CASE=permit` runs only the cases whose names contain that text.
//!
//! The checks of concurrent writes call the store from several threads of tokio's blocking pool, for
//! a second each. They find a race only if it occurs in that time, and cannot find one between
//! processes or after a crash. [Writing a store](crate::store#testing-a-store) lists these limits.
//!
//! [`Suite::chaos`] adds a randomized search, which runs all recipes under faults.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::missing_panics_doc,
    missing_debug_implementations,
    reason = "a case fails by panicking, and the runner reports its progress"
)]

#[allow(missing_docs, reason = "only exported as `internal`")]
pub(crate) mod context;
#[allow(missing_docs, reason = "`Case` is only exported as `internal`")]
pub(crate) mod runner;
pub(crate) mod cases;
mod contract;
mod stopwatch;
mod threads;
mod races;
#[doc(hidden)]
pub mod chaos;
mod network;
mod search;

use std::{fmt, rc::Rc, time::Duration};

use futures::FutureExt;

pub use self::runner::Failure;
use self::{
    context::Context,
    contract::{Disruption, Subject},
};
use crate::{
    Locker, OwnerId,
    store::{Locality, Store},
};

/// Runs the whole suite. Each call of `connect` must return a new connection to the same data.
///
/// Use a [`Suite`] to also check the store's behavior when its server fails.
///
/// # Errors
///
/// Returns the checks and cases that failed.
///
/// # Cancel safety
///
/// Cancel safe.
pub async fn run<S: Store>(connect: impl Fn() -> S + 'static) -> Result<(), Failures> {
    Suite::new(connect).run().await
}

/// A configurable run of the suite.
#[must_use = "a suite does nothing until it is run"]
pub struct Suite<S> {
    connect: Rc<dyn Fn() -> S>,
    disruption: Option<Disruption>,
    chaos_ttl: Duration,
    chaos_takeover: Option<Duration>,
    chaos_seed: Option<u64>,
}

impl<S: Store> Suite<S> {
    /// Creates a suite. Each call of `connect` must return a new connection to the same data.
    pub fn new(connect: impl Fn() -> S + 'static) -> Self {
        let chaos_ttl = Duration::from_secs(10);
        Self {
            connect: Rc::new(connect),
            disruption: None,
            chaos_ttl,
            chaos_takeover: None,
            chaos_seed: None,
        }
    }

    /// Sets a fault such as a crash and restart or a failover. [`run`](Self::run) injects it twice, and
    /// [`chaos`](Self::chaos) at random times.
    ///
    /// Without it, the suite cannot check rule 8, or the part of rule 6 about lost writes. Return when
    /// the server accepts connections again, and do not block the thread in the meantime.
    pub fn disruption<F>(mut self, inject: impl Fn() -> F + 'static) -> Self
    where
        F: Future<Output = ()> + 'static,
    {
        self.disruption = Some(Rc::new(move || inject().boxed_local()));
        self
    }

    /// Sets the TTL of the clients in [`chaos`](Self::chaos). Defaults to 10 s.
    ///
    /// A holder must survive a disruption that is clearly shorter than half of the TTL, so use the TTL
    /// that you recommend for the store. A schedule's length is proportional to it.
    pub fn chaos_ttl(mut self, ttl: Duration) -> Self {
        self.chaos_ttl = ttl;
        self
    }

    /// Sets how long a crashed holder's lock may block `try_acquire` in [`chaos`](Self::chaos).
    /// Defaults to the TTL plus 4 s.
    pub fn chaos_takeover(mut self, limit: Duration) -> Self {
        self.chaos_takeover = Some(limit);
        self
    }

    /// Sets the first seed of [`chaos`](Self::chaos), which is otherwise random.
    pub fn chaos_seed(mut self, seed: u64) -> Self {
        self.chaos_seed = Some(seed);
        self
    }

    /// Checks the rules of the trait and, if they hold, runs the `Locker` cases.
    ///
    /// # Errors
    ///
    /// Returns the checks and cases that failed.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn run(&self) -> Result<(), Failures> {
        self.check_contract().boxed_local().await?;
        let connect = Rc::clone(&self.connect);
        let cx = Context {
            has_virtual_time: connect().profile().locality == Locality::InProcess,
            new_builder: Rc::new(move || Locker::builder().store(connect())),
            prefix: random_prefix(),
            nodes: 1,
            can_extend_beyond_ttl: true,
        };
        let mut failures = runner::concurrently(&cx, &cases::basic_cases()).boxed_local().await;
        for case in cases::LOAD_CASES {
            failures
                .extend(runner::concurrently(&cx, std::slice::from_ref(case)).boxed_local().await);
        }
        Failures::check(failures)
    }

    /// Checks only the rules of the trait.
    ///
    /// # Errors
    ///
    /// Returns the checks that failed.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    pub async fn check_contract(&self) -> Result<(), Failures> {
        let rules = [Subject::<S>::CASES, Subject::RACES, Subject::DISRUPTIVE_CASES];
        let rules = rules.into_iter().flatten().map(|case| case.name);
        let basic = cases::basic_cases();
        let mut names = rules.chain(basic.iter().chain(cases::LOAD_CASES).map(|case| case.name));
        if !names.any(runner::is_selected) {
            let message = "no case has a name with this text".to_owned();
            return Failures::check(vec![Failure { case: "QUORUMLOCK_CASE", message }]);
        }

        let connect = Rc::clone(&self.connect);
        let disruption = self.disruption.clone();
        let subject = Subject { connect, prefix: random_prefix() + "/", disruption };
        let checks = Subject::CASES.iter().map(|case| runner::run(case, &subject));
        let results = futures::future::join_all(checks).boxed_local().await;
        let mut failures: Vec<Failure> = results.into_iter().filter_map(Result::err).collect();

        let disruptive = if self.disruption.is_some() { Subject::DISRUPTIVE_CASES } else { &[] };
        for case in Subject::RACES.iter().chain(disruptive) {
            failures.extend(runner::run(case, &subject).boxed_local().await.err());
        }
        Failures::check(failures)
    }

    /// Searches for violations of the guarantees, by running the recipes under random faults.
    ///
    /// Each seed determines a *schedule* of about five TTLs, in which three clients run some
    /// of the recipes. The faults are the [`disruption`](Self::disruption), partitions, lost and slow
    /// replies, and writes that are late, duplicated or interrupted. The recorded history must show
    /// mutual exclusion, increasing tokens, jobs and tickets that run once, and a timely recovery.
    /// A disruption may only lose writes if it changes the store's
    /// [generation](crate::store::Stored::epoch).
    ///
    /// Schedules start until `duration` has passed, so zero runs one. If tokio's clock is paused, the
    /// search runs in virtual time, which only suits a store that uses that clock and no I/O.
    ///
    /// | Environment variable | Effect |
    /// |---|---|
    /// | `CHAOS_SECONDS` | Overrides `duration` |
    /// | `CHAOS_SEED` | Overrides the first seed. It repeats the recipes and the draw of faults, but not the exact timing |
    /// | `CHAOS_ALL_FAULTS=1` | Adds schedules until every fault has occurred, and one in which a fence must reject the write of a holder whose lock was freed |
    /// | `CHAOS_FAULT=a,b` | Draws only these faults, to repeat such a schedule |
    /// | `CHAOS_OUT` | Saves each history in this directory as `NAME-SEED.jsonl`, with the store's [name](crate::store::Profile::name) and the commit that is checked out |
    /// | `CHAOS_NAME` | Replaces that name |
    ///
    /// # Errors
    ///
    /// Stops after the first schedule with a violation, and returns its seed and the relevant part of
    /// its history. Also fails if a variable is invalid, a history cannot be saved, a required fault
    /// never occurs, or the clients are starved of CPU in three runs of a schedule.
    ///
    /// # Cancel safety
    ///
    /// Cancelling stops the clients, but can interrupt the disruption and leave the server down.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() {
    /// use std::time::Duration;
    ///
    /// use quorumlock::{conformance::Suite, store::MemoryStore};
    ///
    /// let store = MemoryStore::new();
    /// Suite::new(move || store.clone()).chaos_seed(1).chaos(Duration::ZERO).await.unwrap();
    /// # }
    /// ```
    pub async fn chaos(&self, duration: Duration) -> Result<(), Failures> {
        Box::pin(search::run(self, duration)).await.map_err(Failures)
    }
}

impl<S> fmt::Debug for Suite<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Suite").finish_non_exhaustive()
    }
}

fn random_prefix() -> String {
    format!("conformance-{:08x}:", OwnerId::random().bits() >> 96)
}

/// The error returned by [`run`]. Its `Debug` output lists one failure per line, for `unwrap`.
#[derive(Clone, PartialEq, Eq)]
pub struct Failures(Vec<Failure>);

impl Failures {
    fn check(failures: Vec<Failure>) -> Result<(), Self> {
        if failures.is_empty() { Ok(()) } else { Err(Self(failures)) }
    }

    /// Returns the failures. There is at least one.
    #[must_use]
    pub fn as_slice(&self) -> &[Failure] {
        &self.0
    }
}

impl fmt::Display for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the store failed these cases:")?;
        self.0.iter().try_for_each(|failure| write!(f, "\n{failure}"))
    }
}

impl fmt::Debug for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failures {}
