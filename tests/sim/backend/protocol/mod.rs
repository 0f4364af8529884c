//! The scripts and the data that they store.

mod conformance;
mod batches;
mod mirror;
mod optional_commands;
mod raw_keys;
mod reader_search;
mod script_search;
