//! Leader election.

mod campaign;
mod leading;
mod partitions;
mod revocation;
