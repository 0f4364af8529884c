//! Real servers, and the clients and checks for them. Only Unix has the signals that control them.

mod resp;
pub mod process;
pub mod wall_clock;
mod server;
mod inspect;
mod fleet;
mod link;
mod traffic;
mod proxy;
pub mod deployment;
pub mod etcd;
pub mod mysql;
pub mod postgres;
pub mod provider;
pub mod mock_sentinel;
pub mod checks;
pub mod client;
pub mod acl;
pub mod twin;

use std::time::Duration;

pub use self::{
    fleet::Fleet,
    proxy::Proxy,
    resp::{Conn, Reply},
    server::Server,
    twin::Twin,
};
use crate::{eventually, futures, timing};

const POLL: Duration = Duration::from_millis(2);
