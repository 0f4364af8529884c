//! Leader election.

mod campaign;
mod draining;
mod leading;
mod partitions;
mod revocation;
mod terms;
