//! The first commands on servers that no client has used.

use crate::{support::quarantine::assert_first_runs_wait, *};

#[test]
#[ignore = "slow"]
fn first_runs_wait_once() {
    for nodes in [1, 3] {
        assert_first_runs_wait(BINARY, &Fleet::start(nodes).urls().join(","));
    }
}

#[test]
fn wait_limit_covers_the_first_quarantine() {
    for options in [&["-w", "0"][..], &["-w", "1"], &["-w", "1", "--once-per", "1h"]] {
        let fleet = Fleet::start(1);
        let output = run(&fleet, &[&["run"], options, &["job", "true"]].concat());
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(69), "{options:?}: {error}");
        assert!(error.contains("in tests only, new_fleet"), "{options:?}: {error}");
        assert!(error.contains("if you set -w, raise"), "{options:?}: {error}");
    }
}

#[test]
fn job_is_paused_without_waiting_for_the_quarantine() {
    let fleet = Fleet::start(1);
    let output = run(&fleet, &["--max-ttl", "1m", "jobs", "pause", "job"]);
    assert!(text(&output.stderr).contains("stored the request"), "{output:?}");
}

#[test]
#[ignore = "slow"]
fn first_start_names_the_missing_node_and_a_wait_that_works() {
    let fleet = Fleet::start(3);
    fleet[2].kill();
    let limited = run(&fleet, &["run", "-w", "2", "job", "true"]);
    assert!(text(&limited.stderr).contains(&fleet[2].addr()), "{limited:?}");
    let patient = run(&fleet, &["run", "-w", "15", "job", "true"]);
    assert!(patient.status.success(), "{patient:?}");
}
