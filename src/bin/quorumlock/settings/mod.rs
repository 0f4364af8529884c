//! The node list and connection settings.

pub(crate) mod config;
mod rotation;
mod key_prefix;
mod tls;
pub(crate) mod servers;
