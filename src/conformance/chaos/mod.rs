//! The fault search: one workload, one history and one checker for every backend.
//!
//! A seed determines a *schedule*, which runs in these steps:
//!
//! 1. [`Plan::draw`] selects a setting and a subset of the recipes.
//! 2. [`run`] starts clients, which run the [`workload`] on the public API and append to a [`History`].
//! 3. It injects a random subset of the [`Deployment`]'s faults, and records the [`Effect`]s of each.
//! 4. It ends the faults, waits until every recipe works again, and stops the clients.
//! 5. [`check()`], a pure function of the history, returns the violations. One that an effect
//!    explains has an [`Excuse`], which quotes the guarantees.
//! 6. A [`Summary`] adds up the schedules, and [`timeline`] draws one. [`Coverage`] selects the
//!    faults of further schedules from that total.
//!
//! A runner provides the two parts that differ: a [`Deployment`], and a [`Launcher`] for its clients.
//!
//! | Change | Place |
//! |---|---|
//! | A new recipe | A task in `workload`, and its outcomes in `summary.rs` |
//! | A new guarantee | A rule in `check`, and a history that it rejects in `tests/chaos/simulated/checker` |
//! | A new fault | The deployment in `tests/chaos/deployments` or `tests/chaos/simulated`. Declare only the effects that the manual allows, because each one excuses violations. |
//! | A violation that the guarantees allow | An [`Excuse`]. `tests/chaos/simulated/planting.rs` measures how much it hides. |
//!
//! This module is not a stable API. Stores use [`Suite::chaos`](super::Suite::chaos).
#![allow(
    missing_docs,
    clippy::must_use_candidate,
    clippy::missing_errors_doc,
    reason = "hidden from the documentation"
)]

mod current;
mod fault;
mod plan;
mod history;
pub mod workload;
mod launcher;
mod clients;
mod stage;
mod deployment;
mod stale_write;
mod schedule;
mod check;
mod starvation;
mod exposure;
mod summary;
mod coverage;
mod plot;

pub use self::{
    check::{Audit, Excuse, Finding, Rule, check},
    coverage::Coverage,
    deployment::{Deployment, Layer},
    fault::{DISRUPTION, Effect, Fault},
    history::{
        Account, Call, ClientId, Entry, Event, History, Id, Micros, Mode, Outcome, Profile, SECOND,
        Stored, micros,
    },
    launcher::{InProcess, Launcher, Process},
    plan::{Plan, Recipe, STALE_WRITE, Setting},
    plot::timeline,
    schedule::{faults, run, run_script, run_until},
    stage::{Injected, Stage},
    starvation::is_starved,
    summary::Summary,
};
