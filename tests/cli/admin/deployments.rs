//! `who`, `free` and `doctor` on Sentinel and Cluster.

use std::{process::Output, time::Duration};

use quorumlock::Locker;
use serde_json::Value;
use tokio::time::timeout;

use crate::{
    LIMIT, start_fleet,
    support::{
        Server,
        deployment::{Cluster, Deployment},
        eventually,
    },
    text,
};

fn succeed(url: &str, args: &[&str]) -> Output {
    let mut command = test_support::cli!(url);
    let output = command.args(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
    assert!(!format!("{}{}", text(&output.stdout), text(&output.stderr)).contains("-secret"));
    output
}

fn json(url: &str, args: &[&str]) -> Value {
    serde_json::from_slice(&succeed(url, args).stdout).unwrap()
}

async fn assert_lists_and_frees(url: &str) {
    let builder = Locker::builder().urls(url).identity("pod-7").ttl(Duration::from_secs(4));
    let locker = builder.wait_timeout(LIMIT).connect_timeout(LIMIT).connect().await.unwrap();
    let guard = locker.acquire("job").await.unwrap();
    for args in [&["who", "--json"][..], &["who", "--json", "job"]] {
        let locks = json(url, args);
        assert_eq!(locks.as_array().unwrap().len(), 1, "{locks}");
        assert!(locks[0]["lock"] == "job" && locks[0]["holder"] == "pod-7", "{locks}");
    }
    succeed(url, &["free", "--yes", "job"]);
    timeout(LIMIT, guard.lost()).await.expect("the lock was not freed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn who_free_and_doctor_use_a_separate_sentinel_password() {
    let master = Server::with_args(&["--requirepass", "master-secret", "--appendonly", "yes"]);
    let sentinel = Server::sentinel(&format!(
        "requirepass sentinel-secret\nsentinel monitor m 127.0.0.1 {} 1\nsentinel auth-pass m master-secret\n",
        master.port()
    ));
    let url = format!(
        "redis-sentinel://:master-secret@{}?sentinelServiceName=m&sentinelPassword=sentinel-secret",
        sentinel.addr()
    );
    assert_lists_and_frees(&url).await;
    let report = json(&url, &["doctor", "--json"]);
    assert!(report["is_well"] == true && report["nodes"][0]["master"] == master.addr(), "{report}");
    for (url, cause) in [
        (format!("redis://:sentinel-secret@{}", sentinel.addr()), "it is a sentinel"),
        (url.replace("&sentinelPassword=sentinel-secret", ""), "the parameter sentinelPassword"),
        (url.replace("Name=m", "Name=typo"), "no master named \"typo\""),
    ] {
        let mut command = test_support::cli!("");
        let output = command.args(["doctor", "--nodes", &url]).output().unwrap();
        let report = text(&output.stdout);
        assert!(report.contains(cause), "{report}");
        assert!(!report.contains("ACL") && !report.contains("APPENDONLY"), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn who_without_a_name_lists_the_locks_of_a_cluster() {
    let cluster = Cluster::manual(3);
    // Neither seed in the URL is the master of the locks' slot.
    assert_lists_and_frees(&cluster.url()).await;

    let seeds: Vec<_> = cluster.servers().iter().map(Server::addr).collect();
    succeed(&format!("redis-cluster://{}", seeds.join(",")), &["status"]);
}

#[test]
fn doctor_warns_of_a_slow_failover_and_of_a_url_that_bypasses_the_sentinels() {
    let master = Server::with_args(&["--appendonly", "yes"]);
    let warnings = |url: &str| json(url, &["doctor", "--json"])["nodes"][0]["warnings"].to_string();
    assert_eq!(warnings(&master.url()), "[]");

    let sentinel = Server::sentinel(&format!("sentinel monitor m 127.0.0.1 {} 1\n", master.port()));
    eventually("the warning", LIMIT, || warnings(&master.url()).contains("redis-sentinel://"));

    let url = format!("redis-sentinel://{}/m", sentinel.addr());
    let slow = warnings(&url);
    assert!(slow.contains("is 30000") && slow.contains("down-after-milliseconds 1000"), "{slow}");
    assert!(!slow.contains("bypasses"), "{slow}");

    sentinel.ok(&["SENTINEL", "SET", "m", "down-after-milliseconds", "1000"]);
    assert_eq!(warnings(&url), "[]");
}

#[test]
#[ignore = "slow"]
fn one_long_ttl_is_named_by_doctor_and_by_the_next_quarantine() {
    let server = Server::with_args(&["--appendonly", "yes"]);
    let url = server.url();
    start_fleet(&url);
    succeed(&url, &["run", "--max-ttl", "60s", "job", "true"]);
    let report = succeed(&url, &["doctor"]);
    assert!(text(&report.stdout).contains("has recorded a TTL of 60 s"), "{report:?}");

    server.restart();
    let mut command = test_support::cli!("");
    let output =
        command.args(["--nodes", &url, "run", "-w", "3s", "job", "true"]).output().unwrap();
    assert!(text(&output.stderr).contains("a TTL of up to 60 s"), "{output:?}");
}
