#![doc = include_str!("../README.md")]

mod error;
mod layout;
mod clock;
mod node;
mod acl;
mod session;
mod write;
mod scan;
mod probe;
mod store;

pub use self::store::ZooKeeperStore;
