//! Runs a command so that none of its processes outlives the lock.

mod deadlines;
mod tree;
mod terminal;
mod signals;
mod protocol;
mod scope;
mod claims;
mod watcher;
mod watcher_handle;
mod drain;
mod trouble;
mod job;
mod program;
mod launcher;
mod witness;

pub(crate) use self::{
    claims::Claim,
    job::{Exports, Grant, Job},
    launcher::exec,
    program::check_command,
    signals::{Signals, exit_by_interrupt, not_ignored},
    tree::is_ancestor,
    watcher::watch,
    witness::{Witness, witness},
};
