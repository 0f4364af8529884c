//! A replica is promoted behind one address. The old master either stops, or keeps its connections.

use super::{AVAILABLE, FAILED, PASSED, Verify};
use crate::support::{
    Proxy, Server, eventually,
    provider::{Provider, Quirk},
    timing::{HOUR, LIMIT},
};

#[derive(Clone, Copy, PartialEq)]
enum OldMaster {
    Stops,
    StaysWritable,
}

fn assert_verdicts(tests: [Verify; 2], old_master: OldMaster) {
    for mut test in tests {
        if old_master == OldMaster::Stops {
            test.wait_for(&["quarantined", ": voting"]);
            test.finish(PASSED);
            continue;
        }

        test.wait_for(&["FAILED"]);
        assert_reports_a_split_brain(&mut test);
    }
}

fn assert_reports_a_split_brain(test: &mut Verify) {
    let report = test.finish(FAILED);
    assert!(report.contains("left the old master writable"));
    assert!(report.lines().count() <= 24 && report.ends_with(" failed\n"));
}

fn replica_of(master: &Server) -> Server {
    let replica = Server::start();
    replica.ok(&["REPLICAOF", "127.0.0.1", &master.port().to_string()]);
    eventually("replication", LIMIT, || replica.info("replication")["master_link_status"] == "up");
    replica
}

/// Hides the replicas, or the clients would follow the address.
fn address_of(master: &Server) -> Provider {
    Provider::without_recording(master.port(), &[Quirk::MissingInfoField("connected_slaves")])
}

fn redis(old_master: OldMaster) {
    let master = Server::with_args(&["--repl-diskless-sync-delay", "0"]);
    let replica = replica_of(&master);
    let address = address_of(&master);
    let tests = Verify::both_modes(&address.url(), &[]);

    if old_master == OldMaster::Stops {
        master.kill();
    }
    replica.ok(&["REPLICAOF", "NO", "ONE"]);
    address.move_to(&replica);
    assert_verdicts(tests, old_master);
}

#[test]
#[ignore = "slow"]
fn redis_split_brain_fails() {
    redis(OldMaster::StaysWritable);
}

#[test]
#[ignore = "slow"]
fn redis_split_brain_fails_if_it_only_affects_recent_locks() {
    let master = Server::with_args(&["--repl-diskless-sync-delay", "0"]);
    let replica = replica_of(&master);
    let address = address_of(&master);
    let mut test = Verify::start(&address.url(), &["--json"]);
    test.wait_for(&[AVAILABLE]);

    // A brief split brain ends before the copies of the older locks expire.
    replica.ok(&["REPLICAOF", "NO", "ONE"]);
    let key = replica
        .keys()
        .into_iter()
        .find(|key| key.contains(":lock:") && key.ends_with(":long-lived"))
        .unwrap();
    replica.set_raw(&key, "a copy", Some(HOUR));
    replica.set_raw(&key.replace("long-lived", "turns"), "a copy", Some(HOUR));
    address.move_to(&replica);

    test.wait_for(&["two clients hold", ":recent"]);
    test.finish(FAILED);
}

#[test]
#[ignore = "slow"]
fn redis_failover_passes() {
    redis(OldMaster::Stops);
}

#[cfg(feature = "postgres")]
fn postgres(old_master: OldMaster) {
    use crate::support::postgres::{Postgres, url_of};

    let primary = Postgres::start();
    let address = Proxy::start(primary.port());
    let tests = Verify::both_modes(&url_of(address.port()), &[]);
    let standby = Postgres::standby_of(primary.port());

    if old_master == OldMaster::Stops {
        primary.crash();
    }
    standby.sql("SELECT pg_promote()");
    address.retarget(standby.port());
    assert_verdicts(tests, old_master);
}

#[cfg(feature = "postgres")]
#[test]
#[ignore = "slow"]
fn postgres_split_brain_fails() {
    postgres(OldMaster::StaysWritable);
}

#[cfg(feature = "postgres")]
#[test]
#[ignore = "slow"]
fn postgres_failover_passes() {
    postgres(OldMaster::Stops);
}

#[cfg(feature = "mysql")]
fn mysql<T>(old_master: OldMaster, check: impl FnOnce([Verify; 2]) -> T) -> T {
    use crate::support::mysql::MySql;

    let primary = MySql::with_args(&["--log-bin=binlog", "--server-id=1"]);
    let replica = MySql::with_args(&["--log-bin=binlog", "--server-id=2"]);
    replica.replicate_from(&primary);
    let address = Proxy::start(primary.port());
    let tests = Verify::both_modes(&format!("mysql://root@{}/app", address.addr()), &[]);
    eventually("replication", LIMIT, || {
        replica.run("app", "SELECT 1 FROM quorumlock_entries").is_ok_and(|rows| !rows.is_empty())
    });

    if old_master == OldMaster::Stops {
        primary.kill();
    }
    replica.sql("STOP REPLICA; RESET REPLICA ALL");
    address.retarget(replica.port());
    check(tests)
}

// A stalled client opens more connections. They reach the new master, so it can lose its locks before
// another client takes them. The verdict is then inconclusive, but never a pass.
#[cfg(feature = "mysql")]
#[tokio::test]
#[ignore = "slow"]
async fn mysql_split_brain_fails() {
    use crate::support::{
        holds_within,
        timing::{MINUTE, assert_meets_deadline},
    };

    let check = |tests: [Verify; 2]| {
        let mut result = Ok(());
        for mut test in tests {
            if holds_within(MINUTE, || test.read("log").contains("FAILED")) {
                assert_reports_a_split_brain(&mut test);
            } else {
                let report = test.finish(super::INCONCLUSIVE);
                assert!(report.contains("starved of CPU"));
                result = Err(report);
            }
        }
        result
    };
    assert_meets_deadline(async || mysql(OldMaster::StaysWritable, check)).await;
}

#[cfg(feature = "mysql")]
#[test]
#[ignore = "slow"]
fn mysql_failover_passes() {
    mysql(OldMaster::Stops, |tests| assert_verdicts(tests, OldMaster::Stops));
}
