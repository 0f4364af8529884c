//! The operator commands `status`, `who`, `free` and `doctor`.

use std::fs;

use crate::{
    support::{
        Server,
        deployment::{Cluster, Deployment as _},
    },
    *,
};

const WAITS: &str = "echo $$ >pids; exec sleep 60";

#[test]
fn who_lists_the_holder_of_each_lock() {
    let fleet = used_fleet(3);
    assert_eq!(run(&fleet, &["who"]).status.code(), Some(1));
    assert_eq!(run(&fleet, &["who", "job"]).status.code(), Some(1));

    let held = Held::start(&fleet, &[], WAITS, 1);
    let holder = format!(":{}", held.quorumlock.id());
    for args in [&["who", "--json"][..], &["who", "--json", "job"]] {
        let (all, status) = json(&fleet, args);
        assert_eq!((all.as_array().unwrap().len(), status), (1, 0));
        assert_eq!(all[0]["lock"], "job");
        assert!(all[0]["age_ms"].is_u64(), "{all}");
        assert!(all[0]["holder"].as_str().unwrap().ends_with(&holder), "{all}");
        assert!((1..=10_000).contains(&all[0]["remaining_ms"].as_u64().unwrap()), "{all}");
    }
    let table = run(&fleet, &["who"]);
    assert!(text(&table.stdout).contains(&holder) && !text(&table.stdout).contains('\x1b'));
}

#[test]
fn missing_lock_on_a_quarantined_node_may_be_reclaimed() {
    let fleet = used_fleet(1);
    assert!(run(&fleet, &["run", "job", "true"]).status.success());
    for is_quarantined in [false, true] {
        for args in [&["who"][..], &["who", "--json", "job"], &["free", "--yes", "job"]] {
            let output = run(&fleet, args);
            assert_eq!(output.status.code(), Some(1), "{output:?}");
            assert_eq!(text(&output.stderr).contains("reclaim"), is_quarantined, "{output:?}");
        }
        fleet[0].del("quorumlock:marker");
    }
}

#[test]
#[ignore = "slow"]
fn free_requires_confirmation() {
    let fleet = used_fleet(3);
    assert_eq!(
        run(&fleet, &["free", "--yes", "job"]).status.code(),
        Some(1),
        "no matching lock is held"
    );

    let mut held = Held::start(&fleet, &[], WAITS, 1);
    let asked = run(&fleet, &["free", "job"]);
    assert_eq!(asked.status.code(), Some(64), "there is no terminal to ask at");
    assert!(text(&asked.stderr).contains(&format!(":{}; pass --yes", held.quorumlock.id())));
    assert_eq!(run(&fleet, &["who", "job"]).status.code(), Some(0), "the lock is still held");

    let freed = run(&fleet, &["free", "--yes", "job"]);
    assert!(freed.status.success(), "{freed:?}");
    assert!(text(&freed.stdout).ends_with(" of 3 nodes\n"), "{freed:?}");
    assert!(run(&fleet, &["run", "-n", "job", "true"]).status.success());
    assert_eq!(held.status(), 70);
}

#[test]
#[ignore = "slow"]
fn free_releases_a_cluster_lock() {
    let cluster = Cluster::start();
    let quorumlock = |args: &[&str]| {
        let mut command = test_support::cli!(cluster.url());
        command.args(args);
        command
    };
    let mut held = quorumlock(&["run", "--ttl", "2s", "job", "sleep", "60"]).spawn().unwrap();
    eventually("the lock", LIMIT, || {
        quorumlock(&["who", "job"]).output().unwrap().status.success()
    });
    let freed = quorumlock(&["free", "--yes", "job"]).output().unwrap();
    assert!(freed.status.success(), "{freed:?}");
    assert_eq!(held.wait().unwrap().code(), Some(70));
}

#[test]
#[ignore = "slow"]
fn status_lists_voting_nodes() {
    let fleet = used_fleet(3);
    assert!(run(&fleet, &["run", "job", "true"]).status.success(), "the nodes are no strangers");
    let (all, status) = json(&fleet, &["status", "--json"]);
    assert_eq!((&all["can_lock"], status), (&Value::Bool(true), 0));
    fleet[1].kill();
    let (some, status) = json(&fleet, &["status", "--json"]);
    assert_eq!((&some["can_lock"], status), (&Value::Bool(true), 0));
    let votes = some["nodes"].as_array().unwrap().iter().map(|node| node["votes"] == true);
    assert_eq!(votes.collect::<Vec<_>>(), [true, false, true]);
    fleet[2].kill();
    let (outage, status) = json(&fleet, &["status", "--json"]);
    assert_eq!((&outage["can_lock"], status), (&Value::Bool(false), 69));
    assert!(outage["nodes"][2]["state"].as_str().unwrap().contains("refused"), "{outage}");
}

#[test]
fn doctor_suggests_a_fix_for_each_fault() {
    let fleet = used_fleet(3);
    let (well, status) = json(&fleet, &["doctor", "--json"]);
    assert_eq!((&well["is_well"], status), (&Value::Bool(true), 0), "{well:#}");

    fleet[0].command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    fleet[1].command(&["ACL", "SETUSER", "default", "-zadd", "-client|kill"]);
    fleet[2].kill();
    let output = run(&fleet, &["doctor"]);
    assert_eq!(output.status.code(), Some(1));
    let printed = text(&output.stdout);
    let about = |server: &Server, what: &str| {
        let is_it = |line: &str| line.starts_with(&server.addr()) && line.contains(what);
        assert!(printed.lines().any(is_it), "{what}:\n{printed}");
    };
    about(&fleet[0], "CONFIG SET maxmemory-policy noeviction");
    // Redis 6 cannot check permissions.
    if fleet[1].is_at_least(7) {
        about(&fleet[1], "+client|kill +zadd");
    }
    about(&fleet[2], "cannot be reached (Connection refused)");
}

#[test]
fn server_file_is_read_without_leaking_secrets() {
    let server = Server::with_args(&["--requirepass", "hunter2"]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("servers.toml");
    let with_file = |text: &str, args: &[&str]| {
        fs::write(&file, text).unwrap();
        let mut command = test_support::cli!("");
        let output = command.arg("--config").arg(&file).args(args);
        output.output().unwrap()
    };
    let url = format!("redis://:hunter2@{}", server.addr());
    let good =
        format!("nodes = [\"{url}\"]\nnew_fleet = true\nkey_prefix = \"shop:\"\nmax_ttl = \"20s\"");
    assert!(with_file(&good, &["run", "job", "true"]).status.success());
    let keys = server.keys();
    assert!(keys.iter().all(|key| key == "shop:fence:job"), "{keys:?}");
    for bad in [format!("nodes = [\"{url}\""), format!("nodes = \"{url}\""), "node = []".to_owned()]
    {
        let refused = with_file(&bad, &["status"]);
        assert_eq!(refused.status.code(), Some(64));
        let why = text(&refused.stderr);
        assert!(why.contains("line 1, key `node") && !why.contains("hunter2"), "{why}");
    }
    let long = with_file(&good, &["run", "--ttl", "30s", "job", "true"]);
    assert_eq!(long.status.code(), Some(64));
}

#[test]
fn completions_and_man_pages_cover_every_subcommand() {
    let quorumlock = |args: &[&str]| test_support::cli!("").args(args).output().unwrap();
    for shell in ["bash", "zsh", "fish"] {
        let output = quorumlock(&["completions", shell]);
        assert!(text(&output.stdout).contains("once-per"), "{shell}");
    }
    let folder = tempfile::tempdir().unwrap();
    assert!(quorumlock(&["man", folder.path().to_str().unwrap()]).status.success());
    for nested in ["fleet", "jobs"] {
        assert!(folder.path().join(format!("quorumlock-{nested}-reset.1")).exists());
        let help = quorumlock(&["help", nested, "reset"]);
        assert!(text(&help.stdout).contains(&format!("quorumlock {nested} reset")), "{help:?}");
    }
    let page = fs::read_to_string(folder.path().join("quorumlock-run.1")).unwrap();
    assert!(page.contains("SIGKILL") && page.contains("Exit status"), "{page}");
}
