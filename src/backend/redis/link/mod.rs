//! Implements [`Node`](super::protocol::Node), [`Link`](super::protocol::Link) and the administrative
//! operations as commands on a [wire](super::wire).
//!
//! Real and simulated servers differ only in their [`Dialer`], so the simulation runs all of this code.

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
    commands::Commands,
    dialer::{Dialed, Dialer, Disconnector, Route},
    node::NodeSettings,
};
pub use self::{connection::RedisLink, node::RedisNode};
