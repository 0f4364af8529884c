//! Acquisition, renewal and release on a majority of the nodes.

mod attempt;
mod lease;
mod node_failures;
mod release;
mod rollback;
mod ties;
mod time_limits;
mod token_order;
mod waiting;
