//! Inspection and administration of locks and nodes.

mod force_release;
mod holders;
mod nodes;
mod revoke;
