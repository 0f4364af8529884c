//! Today's worker and workload on the previous release of the library. `build` compiles this crate.
//!
//! The crate takes the library's name, and adds the parts of `conformance::chaos` that a client needs.
#![allow(warnings, reason = "the modules are linted in their own crates")]

extern crate quorumlock as released;
extern crate self as quorumlock;

#[path = "../../../src/conformance/chaos/fault.rs"]
mod fault;
#[path = "../../../src/conformance/chaos/plan.rs"]
mod plan;
#[path = "../../../src/conformance/chaos/history.rs"]
mod history;
#[path = "../../../src/conformance/chaos/workload/mod.rs"]
mod workload;
#[path = "../bank.rs"]
mod bank;
#[path = "../worker.rs"]
mod worker;
mod current;

use released::*;

mod conformance {
    pub(crate) mod chaos {
        pub(crate) use crate::{history::*, plan::*};
        pub(crate) mod workload {
            pub(crate) use crate::workload::*;
        }
    }
}

fn main() -> std::process::ExitCode {
    worker::main(async |_| ())
}
