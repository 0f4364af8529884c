//! Read-only inspection, the forms of `who`, and `jobs`.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

use crate::*;

fn status(fleet: &Fleet, args: &[&str]) -> i32 {
    run(fleet, args).status.code().unwrap()
}

#[test]
#[ignore = "slow"]
fn inspection_leaves_fresh_servers_unclaimed() {
    let fleet = Fleet::with_args(3, &["--appendonly", "yes"]);
    for nodes in [fleet[0].url(), fleet.urls().join(",")] {
        for (command, expected) in
            [("doctor", 0), ("who", 1), ("jobs", 0), ("free -y x", 1), ("status", 0)]
        {
            let args: Vec<&str> = command.split(' ').chain(["--nodes", &nodes]).collect();
            assert_eq!(status(&fleet, &args), expected, "{args:?}");
        }
    }
    assert!(fleet.iter().all(|server| server.command(&["DBSIZE"]).into_int() == 0));
}

#[test]
fn status_checks_script_loading() {
    let fleet = used_fleet(1);
    fleet[0].ok(&["SCRIPT", "FLUSH"]);
    assert_eq!(status(&fleet, &["status"]), 0);
    fleet[0].ok(&["ACL", "SETUSER", "default", "-script"]);
    assert_eq!(status(&fleet, &["status"]), 69);
}

#[test]
fn unused_fleet_cannot_lock_at_once_without_all_nodes() {
    let fleet = Fleet::start(3);
    fleet[2].kill();
    let (report, status) = json(&fleet, &["status", "--json"]);
    assert_eq!(status, 69);
    assert!(report["nodes"][0]["state"].as_str().unwrap().starts_with("quarantined"), "{report}");
}

#[test]
fn who_shows_permits_and_manual_keys_without_scan() {
    let fleet = used_fleet(1);
    let server = &fleet[0];
    let _held = Held::start(&fleet, &["--permits", "1"], "echo $$ >pids; exec sleep 60", 1);
    for name in ["job", "job#write", "job#read#64", "job2", "other"] {
        server.set_raw(&format!("quorumlock:lock:{name}"), "by\nhand", None);
    }
    server.command(&["HSET", "quorumlock:lock:job#2", "a", "b"]);
    server.command(&["ZADD", "quorumlock:wait:job", "0", "entry"]);
    assert_eq!(json(&fleet, &["who", "--json", "--prefix", "job"]).0.as_array().unwrap().len(), 6);

    server.ok(&["ACL", "SETUSER", "default", "-scan", "-mget", "-zrange"]);
    let (locks, _) = json(&fleet, &["who", "--json", "job"]);
    let names: Vec<&Value> = locks.as_array().unwrap().iter().map(|lock| &lock["lock"]).collect();
    assert_eq!(names, ["job", "job#1", "job#2"]);
    assert!(locks[0]["remaining_ms"].is_null() && locks[0]["waiters"].is_null(), "{locks}");
    assert_eq!(locks[1]["waiters"], 0);
    assert_eq!(status(&fleet, &["free", "-y", "job"]), 0);
    assert_eq!(status(&fleet, &["free", "-y", "job"]), 1);
    for name in ["job#write", "job#read#64"] {
        assert_eq!([status(&fleet, &["who", name]), status(&fleet, &["free", "-y", name])], [0, 0]);
    }
    for name in [String::new(), "x".repeat(1025)] {
        assert_eq!([status(&fleet, &["who", &name]), status(&fleet, &["free", &name])], [64, 64]);
    }
    assert_eq!(status(&fleet, &["who", &"x".repeat(1024)]), 1);
}

#[test]
#[ignore = "slow"]
fn jobs_reset_needs_the_lock_and_every_node() {
    let fleet = used_fleet(3);
    let runs = || run(&fleet, &["run", "--once-per", "1h", "report", "echo"]).stdout == b"\n";
    assert!(runs() && !runs());
    let (records, _) = json(&fleet, &["jobs", "--json"]);
    assert_eq!(records[0]["job"], "report");
    assert!(records[0]["remaining_ms"].as_u64().unwrap() > 3_000_000, "{records}");
    assert_eq!(status(&fleet, &["jobs", "reset", "report"]), 0);
    assert_eq!(status(&fleet, &["jobs", "reset", "report"]), 1);
    assert!(runs());

    let _held = Held::start(&fleet, &[], "echo $$ >pids; exec sleep 60", 1);
    for record in ["job", "job@occurrence:5"] {
        assert_eq!(status(&fleet, &["jobs", "reset", "-w", "0", record]), 75);
    }
    fleet[2].kill();
    assert_eq!(status(&fleet, &["jobs", "reset", "report"]), 69);
}

#[test]
#[ignore = "slow"]
fn jobs_shows_and_controls_a_scheduled_job() {
    let fleet = used_fleet(1);
    for action in ["pause", "resume", "run", "status"] {
        assert_eq!(status(&fleet, &["jobs", action, "job"]), 1, "{action}");
    }
    let args = ["cron", "job", "0 0 29 2 *", "--", "false"];
    let (folder, quorumlock) =
        (tempfile::tempdir().unwrap(), quorumlock(&fleet, &args).spawn().unwrap());
    let _replica = Held { quorumlock, folder, pids: Vec::new() };
    eventually("the job", LIMIT, || status(&fleet, &["jobs", "pause", "job"]) == 0);
    assert_eq!(json(&fleet, &["jobs", "run", "job", "--json"]).0["changed"], true);
    let job = || json(&fleet, &["jobs", "status", "--json"]).0[0].clone();
    eventually("the failure", LIMIT, || job()["outcome"] == "failed");
    let table = String::from_utf8(run(&fleet, &["jobs"]).stdout).unwrap();
    for cell in ["CRON_TZ=UTC 0 0 29 2 *", "paused", "failed", "status 1"] {
        assert!(table.contains(cell), "{table}");
    }
    assert_eq!(status(&fleet, &["jobs", "resume", "job"]), 0);
    assert!(job()["next_run"].as_str().unwrap().ends_with("-02-29T00:00:00.000Z"));
    assert_eq!(json(&fleet, &["jobs", "--json"]).0, Value::Array(Vec::new()));
}

#[test]
fn once_per_skips_after_waiting_for_a_run_that_outlasts_the_period() {
    let fleet = used_fleet(1);
    let script = "echo $$ >>pids; until [ -e finish ]; do sleep 0.1; done";
    let mut first = Held::start(&fleet, &["--once-per", "100ms"], script, 1);
    let args = ["-v", "run", "--once-per", "100ms", "job", "false"];
    let mut second = quorumlock(&fleet, &args).stderr(Stdio::piped()).spawn().unwrap();
    let mut messages = BufReader::new(second.stderr.as_mut().unwrap()).lines();
    assert!(messages.any(|message| message.unwrap().contains("waiting for job")));
    fs::write(first.folder.path().join("finish"), "").unwrap();
    assert_eq!([first.status(), second.wait().unwrap().code().unwrap()], [0, 0]);
}
