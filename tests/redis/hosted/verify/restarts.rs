//! Redis nodes stop and restart.

use super::{AVAILABLE, INCONCLUSIVE, PASSED, Verify};
use crate::support::{
    Proxy, Server,
    client::{start_fleet, used_fleet},
    timing::assert_meets_deadline,
};

#[tokio::test]
#[ignore = "slow"]
async fn each_change_of_a_node_is_reported_once() {
    assert_meets_deadline(async || restart_one_node()).await;
}

/// Returns an error if a stall of the machine has made a node unresponsive.
fn restart_one_node() -> Result<(), String> {
    let fleet = used_fleet(3);
    let mut tests = Verify::both_modes(&fleet.urls().join(","), &["--json"]);

    fleet[1].kill();
    for test in &tests {
        test.wait_for(&["not connected"]);
    }
    fleet[1].restart();

    for test in &mut tests {
        test.wait_for(&["2 of 3 nodes vote", "before you restart the next node"]);
        let report = test.finish_json(PASSED);
        let events = report["events"].as_array().unwrap();
        let states: Vec<_> = events.iter().map(|event| &event["state"]).collect();
        if states.iter().any(|state| *state == "unresponsive") {
            return Err(format!("{states:?}"));
        }
        assert_eq!(states, ["unreachable", "quarantined", "voting"]);
        assert!(events.iter().all(|event| event["node"] == fleet[1].addr()));
        assert_eq!(
            test.read("log").matches(&format!("s: node 1 ({}): ", fleet[1].addr())).count(),
            3
        );
    }
    assert!(tests[1].read("plot.svg").contains(&format!(">{} quar", fleet[1].addr())));
    Ok(())
}

#[test]
#[ignore = "slow"]
fn outage_at_the_end_names_its_cause() {
    let server = Server::start();
    start_fleet(&server.url());
    let mut test = Verify::start(&server.url(), &["--json"]);
    test.wait_for(&["testing for"]);

    server.kill();
    test.wait_for(&["UNAVAILABLE", "UNAVAILABLE", "Connection refused"]);

    let report = test.finish_json(INCONCLUSIVE);
    assert!(report["inconclusive_because"].to_string().contains("Connection refused"));
}

#[test]
#[ignore = "slow"]
fn outage_of_new_clients_at_the_end_is_inconclusive() {
    let server = Server::start();
    start_fleet(&server.url());
    let mut test = Verify::start(&server.url(), &["--json"]);
    test.wait_for(&["testing for"]);

    server.ok(&["CONFIG", "SET", "maxclients", "1"]);
    test.wait_for(&["only new clients cannot acquire locks"]);

    let report = test.finish_json(INCONCLUSIVE);
    assert!(report["inconclusive_because"].to_string().contains("unavailable to new clients"));
    assert!(report["unavailable_at_end_ms"].is_null());
}

#[test]
#[ignore = "slow"]
fn empty_replacement_of_a_local_server_causes_an_outage_but_no_overlap() {
    let old = Server::start();
    let empty = Server::start();
    let address = Proxy::start(old.port());
    start_fleet(&address.url());
    let mut test = Verify::start(&address.url(), &[]);
    test.wait_for(&[AVAILABLE]);

    address.retarget(empty.port());
    old.kill();
    test.wait_for(&["quarantined"]);

    test.finish(PASSED);
}
