//! The scripts and the data that they store.

mod conformance;
mod fast_paths;
mod mirror;
mod optional_commands;
mod raw_keys;
mod script_search;
