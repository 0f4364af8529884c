//! Leader election.

mod campaign;
mod leading;
