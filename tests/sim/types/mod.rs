//! Public data types.

mod messages;
