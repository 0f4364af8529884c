//! Implements the [wire](crate::backend::redis::wire) with fred.
//!
//! Each fred client serves one connection, and is replaced when that connection is lost. fred's own
//! reconnection would replay queued commands, and would send new ones before the old connection is
//! known to be dead.

mod deployment_url;
mod config;
mod errors;
mod task;
mod client;
mod socket;
mod connector;

pub(crate) use self::config::{ConnectOptions, Endpoint};
pub(super) use self::{
    client::Client,
    connector::Connector,
    errors::{failed_call, timed_out},
    socket::{MAX_IDLE, Purpose, Socket, while_open},
};
