//! Runs the examples that need no server. Each asserts its own outcome.

#[path = "../../../examples/job_runner.rs"]
mod job_runner;
#[path = "../../../examples/nightly_report.rs"]
mod nightly_report;

#[test]
fn job_runner_stops_after_its_pause() {
    job_runner::main().unwrap();
}

#[test]
fn nightly_report_is_written_once() {
    nightly_report::main().unwrap();
}
