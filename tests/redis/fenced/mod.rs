//! Reads and writes that check a fencing token.

mod connection;
mod redis_crate;
mod shell;
mod withdrawals;
mod writes;
