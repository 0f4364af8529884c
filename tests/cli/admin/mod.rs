//! The commands for operators.

mod admit;
mod deployments;
mod inspect;
mod job_control;
mod listing;
mod record_copying;
mod reset;
mod shards;
mod revoke;
mod verify;
