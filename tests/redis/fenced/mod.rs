//! Writes that check a fencing token.

mod redis_crate;
mod writes;
