//! The `quorumlock` command with `etcd://` URLs.

use std::process::Command;

use super::*;

#[track_caller]
fn output(urls: &str, args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_quorumlock"))
        .env("QUORUMLOCK_NODES", urls)
        .args(args)
        .output()
        .unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn doctor_and_status_reject_two_clusters() {
    let (a, b) = (Etcds::start(1), Etcds::start(1));
    for subcommand in ["doctor", "status"] {
        // A member that is slow to reply is not compared.
        support::eventually("a refusal", LIMIT, || {
            let output = Command::new(env!("CARGO_BIN_EXE_quorumlock"))
                .env("QUORUMLOCK_NODES", format!("{},{}", url_list(&a), url_list(&b)))
                .arg(subcommand)
                .output()
                .unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            let is_refused = !output.status.success() && report.contains("different etcd clusters");
            assert!(
                !is_refused || subcommand == "doctor" || !report.contains("voting"),
                "{report}"
            );
            is_refused
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_subcommand_works_on_etcd() {
    let etcds = Etcds::start(1);
    let (locker, urls) = (connect(&etcds).await, url_list(&etcds));
    for subcommand in ["run", "lead"] {
        assert_eq!(
            output(&urls, &[subcommand, "job", "--", "printenv", "QUORUMLOCK_NAME"]),
            "job\n"
        );
    }
    let report = output(&urls, &["doctor"]);
    assert!(report.contains("voting") && !report.contains("APPENDONLY"), "{report}");
    assert!(report.contains("can revoke held locks"), "{report}");
    output(&urls, &["run", "--once-per", "1h", "report", "true"]);
    assert!(output(&urls, &["jobs"]).contains("report"));
    output(&urls, &["jobs", "reset", "report"]);
    assert_eq!(output(&urls, &["jobs"]), "");

    let guard = locker.acquire("backup").await.unwrap();
    assert!(output(&urls, &["who"]).contains("backup"));
    output(&urls, &["free", "--yes", "backup"]);
    assert!(guard.release().await.unwrap_err().is_lost());

    // One reachable member is enough.
    let stalled = Proxy::start(etcds.port(0));
    stalled.hold();
    assert!(output(&format!("etcd://{},{urls}", stalled.addr()), &["status"]).contains("voting"));
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_without_an_identity_is_described() {
    let etcds = Etcds::start(1);
    let (mut client, urls) = (observer(&etcds).await, url_list(&etcds));
    // The request behind `etcdctl lock`.
    client.lock("quorumlock/lock/backup", None).await.unwrap();
    let refused = Command::new(env!("CARGO_BIN_EXE_quorumlock"))
        .env("QUORUMLOCK_NODES", &urls)
        .args(["run", "-n", "backup", "true"])
        .output()
        .unwrap();
    let freed = output(&urls, &["free", "--yes", "backup"]);
    for message in [String::from_utf8(refused.stderr).unwrap(), freed] {
        assert!(message.contains("(held by an unidentified client)"), "{message}");
    }
}
