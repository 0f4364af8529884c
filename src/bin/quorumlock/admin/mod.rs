//! The subcommands that inspect and maintain servers, locks and jobs.

pub(crate) mod doctor;
pub(crate) mod who;
mod prompt;
mod selection;
pub(crate) mod free;
pub(crate) mod revoke;
mod records;
pub(crate) mod jobs;
pub(crate) mod reset;
pub(crate) mod admit;
pub(crate) mod verify;
