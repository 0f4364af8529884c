//! The test suite for implementations of [`Store`].
//!
//! [`run`] checks the rules of the trait, and then runs the `Locker` cases that this crate's own
//! backends pass: locks, waiting, jobs, elections, semaphores, tickets and shutdown. Enable the
//! `conformance` feature in your `dev-dependencies`.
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
mod context;
#[allow(missing_docs, reason = "`Case` is only exported as `internal`")]
mod runner;
mod cases;
mod contract;
mod threads;
mod races;
#[doc(hidden)]
pub mod chaos;

use std::{fmt, rc::Rc};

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

/// The parts that this crate's tests use for its other backends. They are not a stable API.
#[doc(hidden)]
pub mod internal {
    pub use super::{
        cases::{LOAD_CASES, basic_cases},
        context::*,
        runner::{Case, concurrently, sequentially},
    };
}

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
}

impl<S: Store> Suite<S> {
    /// Creates a suite. Each call of `connect` must return a new connection to the same data.
    pub fn new(connect: impl Fn() -> S + 'static) -> Self {
        Self { connect: Rc::new(connect), disruption: None }
    }

    /// Sets a fault that the suite injects twice, such as a crash and restart or a failover.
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
        self.check_contract().await?;
        let connect = Rc::clone(&self.connect);
        let cx = Context {
            has_virtual_time: connect().profile().locality == Locality::InProcess,
            new_builder: Rc::new(move || Locker::builder().store(connect())),
            prefix: random_prefix(),
            nodes: 1,
            can_extend_beyond_ttl: true,
        };
        let mut failures = runner::concurrently(&cx, &cases::basic_cases()).await;
        for case in cases::LOAD_CASES {
            failures.extend(runner::concurrently(&cx, std::slice::from_ref(case)).await);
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
        let (connect, disruption) = (Rc::clone(&self.connect), self.disruption.clone());
        let subject = Subject { connect, prefix: random_prefix() + "/", disruption };
        let checks = Subject::CASES.iter().map(|case| runner::run(case, &subject));
        let results = futures::future::join_all(checks).await;
        let mut failures: Vec<Failure> = results.into_iter().filter_map(Result::err).collect();
        let disruptive = Subject::DISRUPTIVE_CASES.iter().filter(|_| self.disruption.is_some());
        for case in Subject::RACES.iter().chain(disruptive) {
            failures.extend(runner::run(case, &subject).await.err());
        }
        Failures::check(failures)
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
