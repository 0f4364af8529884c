//! Leader election.

mod bad_replicas;
mod campaign;
mod clones;
mod draining;
mod leading;
mod partitions;
mod revocation;
mod stopping;
mod terms;
