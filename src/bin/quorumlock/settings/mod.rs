//! The node list and connection settings.

pub(crate) mod config;
mod node_list;
mod tls;
pub(crate) mod servers;
