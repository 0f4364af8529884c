//! The decisions on which mutual exclusion and the order of tokens depend. `docs/audit.md` gives the
//! argument, and lists what this module must trust its callers to do.
//!
//! Everything here is pure: the caller supplies the time and the random IDs, and performs the I/O.
//! A request takes these steps:
//!
//! 1. An owner's [`LeaseState`] creates it, with a [stamp](request::Stamp) that records when.
//! 2. The node's [`Gate`] clears it for sending, if [`admission`] permits that and no request of the
//!    [`Waiters`] is in doubt.
//! 3. [`decode`] checks that the node's response belongs to it, and [`Sent`] turns that into a [`Reply`].
//!    A success must then be [confirmed](Reply::confirmed).
//! 4. The `LeaseState` records the reply in its [`votes`], and derives its validity and token from them.

pub(crate) mod tally;
pub(crate) mod fencing;
mod request;
mod votes;
mod lease;
pub(crate) mod decode;
mod waiters;
pub(crate) mod reuse;
mod gate;
pub(crate) mod admission;
#[cfg(test)]
mod tests;

pub(crate) use self::{
    gate::{AdmittedId, Cleared, Gate, MarkerId, Permission, Sent},
    lease::{IfHeld, LeasePhase, LeaseState},
    request::{Ended, Reply, Request},
    waiters::Waiters,
};
