//! Runs the node conformance suite against the simulated node.

use crate::support::{conformance::conformance_tests, sim_world::SimWorld};

conformance_tests!(tokio::test(start_paused = true), SimWorld::start());
