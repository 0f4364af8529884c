#![doc = include_str!("../README.md")]

mod api;
mod layout;
mod value;
mod locks;
mod store;
mod builder;

pub use reqwest;

pub use self::{builder::ConsulStoreBuilder, store::ConsulStore};
