//! Runs the lock protocol and the administrative operations as commands on a [wire](super::wire).
//!
//! A [`RedisNode`] opens successive [`RedisLink`]s. Each link is exactly one connection, so state from
//! before and after a reconnection cannot be confused.
//!
//! Real and simulated servers differ only in their [`Dialer`], so the simulation runs all of this code.

mod lua;
mod forbidden;
mod commands;
pub(crate) mod write_refusal;
mod scripts;
mod subscription;
mod mirror;
mod inspect;
mod read_keys;
mod setup;
mod request;
mod dialer;
mod connection;
mod recent;
mod node;
mod diagnosis;
mod admin;

pub(crate) use self::{
    admin::{Page, StoredLock},
    commands::Commands,
    dialer::{Dialed, Dialer, Disconnector, Route},
    node::NodeSettings,
};
pub use self::{connection::RedisLink, node::RedisNode};
