#![doc = include_str!("../README.md")]

mod names;
mod clock;
mod lease;
mod shared;
mod once;
mod drain;
mod api;
mod watch;
mod probe;
mod store;

pub use self::store::KubernetesStore;
