//! Finds the program that measures the previous release.
//!
//! `benches/run` builds this suite a second time against that release, so both run the same workloads.

use std::{env, path::PathBuf};

use crate::locker::Kind;

pub fn program() -> Option<PathBuf> {
    env::var_os("PREVIOUS_SUITE").map(PathBuf::from)
}

/// Returns the program whose child mode measures `kind`, and the kind to pass to it. Returns `None`
/// for the previous release unless it was built.
pub fn resolve(kind: Kind) -> Option<(PathBuf, Kind)> {
    if kind == Kind::Previous {
        return Some((program()?, Kind::Ours));
    }
    Some((env::current_exe().expect("this program"), kind))
}
