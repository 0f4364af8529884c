//! The subcommands on a Cluster with one shard on each of its three masters.

use std::process::Output;

use serde_json::Value;

use crate::{
    LIMIT,
    support::{
        client::start_fleet,
        deployment::{Cluster, Deployment},
        eventually,
    },
    text,
};

/// A name on each shard.
const NAMES: [&str; 3] = ["job-11", "job-0", "job-2"];

fn run(url: &str, args: &[&str]) -> Output {
    test_support::cli!(url).args(args).output().unwrap()
}

#[track_caller]
fn succeed(url: &str, args: &[&str]) -> String {
    let output = run(url, args);
    assert!(output.status.success(), "{args:?}: {output:?}");
    text(&output.stdout).to_owned()
}

/// Returns a Cluster that has completed one job on each shard, and its URL.
fn used_cluster() -> (Cluster, String) {
    let cluster = Cluster::manual(3);
    let url = format!("{}&shards=3", cluster.url());
    start_fleet(&url);
    for name in NAMES {
        succeed(&url, &["run", "--once-per", "1h", name, "true"]);
    }
    (cluster, url)
}

#[test]
#[ignore = "slow"]
fn reports_cover_every_shard_and_name_a_dead_one() {
    let (cluster, url) = used_cluster();
    succeed(&url, &["status"]);
    let jobs = succeed(&url, &["jobs", "list"]);
    assert!(NAMES.iter().all(|name| jobs.contains(name)), "{jobs}");
    let report: Value = serde_json::from_slice(&run(&url, &["doctor", "--json"]).stdout).unwrap();
    assert!(
        (0..3).all(|shard| report["nodes"][shard]["master"] == cluster.servers()[shard].addr())
    );
    assert_eq!(report["nodes"][2]["node"], "shard 2");

    cluster.servers()[2].kill();
    succeed(&url, &["run", NAMES[1], "true"]);
    assert_eq!(run(&url, &["who", NAMES[1]]).status.code(), Some(1));
    for args in [
        &["status"][..],
        &["who"],
        &["jobs"],
        &["run", "-w", "1", NAMES[2], "true"],
        &["verify", "--duration", "6s"],
        &["verify", "--all", "--ttl", "2s", "--duration", "6s"],
    ] {
        let output = run(&url, args);
        let printed = [text(&output.stdout), text(&output.stderr)].concat();
        assert!(
            output.status.code() == Some(69) && printed.contains("shard 2"),
            "{args:?}: {printed}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn fleet_admit_covers_every_shard_and_fleet_reset_is_refused() {
    let (cluster, url) = used_cluster();
    for name in NAMES {
        succeed(&url, &["run", "--max-ttl", "50s", name, "true"]);
    }
    let long_ttls = || {
        let has_long_ttl = cluster.servers()[..3].iter().filter(|server| {
            let key =
                server.command(&["KEYS", "*marker"]).into_array().remove(0).into_text().unwrap();
            server.get(&key).unwrap().contains("longest_ttl_ms: 50000")
        });
        has_long_ttl.count()
    };
    eventually("the long TTLs", LIMIT, || long_ttls() == 3);
    succeed(&url, &["fleet", "admit", "--yes"]);
    assert_eq!(long_ttls(), 0);

    cluster.servers()[2].ok(&["FLUSHALL"]);
    let prompt = run(&url, &["fleet", "admit"]);
    assert!(text(&prompt.stderr).contains("shard 2"), "{prompt:?}");

    for url in [url, cluster.url()] {
        let reset = run(&url, &["fleet", "reset", "--yes", "--from", &url]);
        assert!(!reset.status.success(), "{reset:?}");
        assert!(text(&reset.stderr).contains("new key_prefix"), "{reset:?}");
    }
}
