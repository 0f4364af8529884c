//! Replaces the calls of the workload that the previous release lacks, or keeps private.

// `build` exports this function.
pub(super) use crate::released::conformance::chaos::is_lost;

pub(super) fn describe(error: &crate::AcquireError) -> String {
    error.to_string()
}
