//! The cases that every backend must pass through `Locker`.

mod locks;
mod readers;
mod recipes;
mod partitions;
mod revocation;
mod service;
mod admin;
mod listing;
mod job_control;
mod tickets;
mod identity;
mod mixed_load;

use super::runner::Case;

/// The cases that load the store, and therefore run one at a time.
pub const LOAD_CASES: &[Case] = mixed_load::CASES;

/// Returns the cases that can run concurrently.
#[must_use]
pub fn basic_cases() -> Vec<Case> {
    let modules = [
        partitions::CASES,
        revocation::CASES,
        locks::CASES,
        readers::CASES,
        recipes::CASES,
        service::CASES,
        admin::CASES,
        listing::CASES,
        job_control::CASES,
        tickets::CASES,
        identity::CASES,
    ];
    modules.into_iter().flatten().map(|case| Case { ..*case }).collect()
}
