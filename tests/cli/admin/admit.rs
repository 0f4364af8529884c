//! `quorumlock fleet admit`, and the advice of `doctor` that leads to it.

use quorumlock::Locker;

use crate::{
    LIMIT, run,
    support::{Fleet, eventually, timing::HOUR},
    text,
};

#[track_caller]
fn assert_admit(fleet: &Fleet, options: &[&str], status: i32, message: &str) {
    let output = run(fleet, &[&["fleet", "admit"], options].concat());
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    assert!(text(&output.stderr).contains(message), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn admit_ends_the_quarantine_that_doctor_reports() {
    let fleet = Fleet::start(1);
    let is_reported = || text(&run(&fleet, &["doctor"]).stdout).contains("quorumlock fleet admit");
    assert_admit(&fleet, &["--yes"], 64, "no record of a fleet");
    let builder = Locker::builder().urls(&fleet[0].url()).node_timeout(LIMIT / 10).max_ttl(HOUR);
    let locker = builder.new_fleet().connect().await.unwrap();
    locker.wait_until_ready().await.unwrap();
    assert!(is_reported());
    let options = quorumlock::LockOptions::new().ttl(HOUR);
    let guard = locker.with_options(options).acquire_fenced("long").await.unwrap();
    let token = guard.token();
    assert_admit(&fleet, &["--yes"], 75, "\"long\" is held");
    guard.release().await.unwrap();
    locker.shutdown().await;

    fleet[0].command(&["SAVE"]);
    fleet[0].kill();
    fleet[0].restart();
    let settings = Locker::builder().urls(&fleet[0].url()).node_timeout(LIMIT / 10);
    let locker = settings.connect_lazy().unwrap();
    eventually("the quarantine", LIMIT, || {
        fleet[0].get("quorumlock:marker").is_some_and(|marker| marker.contains("since_ms"))
    });
    assert!(is_reported());
    assert_admit(&fleet, &[], 64, "--yes");
    fleet[0].ok(&["ACL", "SETUSER", "default", "-scan"]);
    assert_admit(&fleet, &["--yes"], 0, "waiting 10.1s");
    assert!(locker.acquire_fenced("long").await.unwrap().token() > token);
    assert!(!is_reported());
}

#[cfg(feature = "etcd")]
#[test]
fn admit_explains_that_etcd_has_no_quarantine() {
    let args = ["fleet", "admit", "--yes", "--nodes", "etcd://127.0.0.1:1"];
    let output = test_support::cli!("").args(args).output().unwrap();
    assert_eq!(output.status.code(), Some(64), "{output:?}");
    assert!(text(&output.stderr).contains("nothing to admit"), "{output:?}");
}
