//! Locks and records disappear, with and without a fault that explains it.

use std::collections::BTreeSet;

use super::{INCONCLUSIVE, PASSED, Verify};
use crate::support::{Server, eventually, timing::MINUTE};

/// Returns the completion records of one-off jobs. The clients request each job for three TTLs.
fn records(server: &Server) -> BTreeSet<String> {
    let keys = server.keys().into_iter();
    keys.filter(|key| key.contains(":done:") && key.contains(":once-")).collect()
}

#[test]
#[ignore = "slow"]
fn lost_lock_without_a_fault_is_inconclusive() {
    let server = Server::start();
    // With this TTL, the stalls of a busy machine are too short to explain a loss.
    let tests = Verify::both_modes(&server.url(), &["--ttl", "24s", "--max-ttl", "24s"]);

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
#[ignore = "slow"]
fn repeated_job_without_a_fault_is_inconclusive() {
    let server = Server::start();
    let mut test = Verify::start(&server.url(), &["--all"]);

    // The workload cancels some calls, and then does not know that their job was recorded.
    let mut deleted = BTreeSet::new();
    let mut repeats = 0;
    eventually("several repeated jobs", MINUTE, || {
        for key in records(&server) {
            server.del(&key);
            repeats += u32::from(!deleted.insert(key));
        }
        repeats >= 8
    });

    assert!(test.finish(INCONCLUSIVE).contains("repeated jobs that no observed fault explains"));
}

#[test]
#[ignore = "slow"]
fn observed_data_loss_explains_a_repeated_job() {
    let server = Server::start();
    let mut test = Verify::start(&server.url(), &["--all", "--json"]);
    eventually("completion records", MINUTE, || records(&server).len() >= 4);

    let flushed = records(&server);
    server.ok(&["FLUSHALL"]);
    eventually("a repeated job", MINUTE, || !records(&server).is_disjoint(&flushed));
    test.wait_for(&["quarantined", ": voting"]);

    assert!(test.finish_json(PASSED)["tolerated"]["repeated_jobs"].as_u64() > Some(0));
}
