//! The node list and connection settings.

pub(crate) mod config;
pub(crate) mod node_list;
mod rotation;
mod key_prefix;
mod tls;
pub(crate) mod servers;
