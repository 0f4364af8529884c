//! Two exhaustive models of the wait queue, whose clients run the production rules.
//!
//! The models imitate the scripts and the network, and removing any rule of those must produce a
//! violation. `tests/mutants` does the same for the rules of the clients.
#![expect(
    clippy::arithmetic_side_effects,
    reason = "numbers are small, and a failing test may panic"
)]

mod client;
mod fleet;
mod node;
