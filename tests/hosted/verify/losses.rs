//! Locks and records disappear, with and without a fault that explains it.

use super::{AVAILABLE, INCONCLUSIVE, PASSED, Verify};
use crate::support::{Server, eventually, timing::MINUTE};

/// Waits for the completion record of the job that the clients request most at first.
fn first_record(server: &Server) -> String {
    let is_first = |key: &String| key.contains(":done:") && key.ends_with(":once-0");
    eventually("a completion record", MINUTE, || server.keys().iter().any(is_first));
    server.keys().into_iter().find(is_first).unwrap()
}

#[test]
fn lost_lock_without_a_fault_is_inconclusive() {
    let server = Server::start();
    // With this TTL, the stalls of a busy machine are too short to explain a loss.
    let tests = Verify::both_modes(&server.url(), &["--ttl", "24s"]);

    // Deleting the keys instead would allow a second holder.
    for key in server.keys() {
        if key.contains(":lock:") && key.ends_with(":long-lived") {
            server.set_raw(&key, "another owner", Some(MINUTE));
        }
    }

    for mut test in tests {
        test.wait_for(&["lost locks 1"]);
        let report = test.finish(INCONCLUSIVE);
        assert!(report.contains("lost locks that no observed fault explains: 1"));
        assert!(report.contains("no restart or failover was observed"));
    }
}

#[test]
fn repeated_job_without_a_fault_is_inconclusive() {
    let server = Server::start();
    let mut test = Verify::start(&server.url(), &["--all", "--ttl", "1m"]);

    // The workload cancels some calls, and then does not know that their job was recorded.
    for _ in 0..5 {
        server.del(&first_record(&server));
    }
    first_record(&server);

    assert!(test.finish(INCONCLUSIVE).contains("repeated jobs that no observed fault explains"));
}

#[test]
fn observed_data_loss_explains_a_repeated_job() {
    let server = Server::start();
    let mut test = Verify::start(&server.url(), &["--all", "--json", "--ttl", "15s"]);
    first_record(&server);

    server.ok(&["FLUSHALL"]);
    first_record(&server);
    test.wait_for(&["quarantined", ": voting", AVAILABLE]);

    assert!(test.finish_json(PASSED)["tolerated"]["repeated_jobs"].as_u64() > Some(0));
}
