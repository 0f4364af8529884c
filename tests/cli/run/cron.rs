//! `quorumlock cron`.

use crate::*;

fn replica(fleet: &Fleet, script: &str) -> Held {
    let folder = tempfile::tempdir().unwrap();
    let args =
        ["cron", "job", "* * * * * *", "--tz", "Asia/Tokyo", "--ttl=4s", "--", "sh", "-c", script];
    let quorumlock = quorumlock(fleet, &args).current_dir(folder.path()).spawn().unwrap();
    Held { quorumlock, folder, pids: Vec::new() }
}

#[test]
fn each_occurrence_runs_on_one_replica() {
    let fleet = used_fleet(1);
    let script = "test $QUORUMLOCK_TOKEN -gt 0 && echo $QUORUMLOCK_SCHEDULED_AT >>pids";
    let replicas = [replica(&fleet, script), replica(&fleet, script)];
    let mut times = Vec::new();
    eventually("three runs", LIMIT, || {
        times = replicas.iter().flat_map(|replica| read_pids(replica.folder.path())).collect();
        times.len() >= 3
    });
    times.sort_unstable();
    assert!(times.is_sorted_by(|a, b| a < b), "{times:?}");
    for mut replica in replicas {
        signal(replica.quorumlock.id(), Signal::TERM);
        assert_eq!(replica.status(), 143);
    }
}

#[test]
fn lost_run_ends_before_the_next_and_a_signal_ends_the_scheduler() {
    let fleet = used_fleet(1);
    let mut held = replica(&fleet, "[ -e pids ] || trap '' TERM; echo $$ >>pids; exec sleep 60");
    let pids = || read_pids(held.folder.path());
    eventually("the first run", LIMIT, || pids().len() == 1);
    fleet[0].command(&["DEL", "quorumlock:lock:job"]);
    eventually("the second run", LIMIT, || pids().len() == 2);
    held.pids = pids();
    assert!(!is_running(held.pids[0]));
    signal(held.quorumlock.id(), Signal::TERM);
    assert_eq!((held.status(), held.runs()), (143, false));
    assert_eq!(fleet[0].get("quorumlock:lock:job"), None);
}

#[test]
fn mistakes_are_reported_at_startup() {
    let fleet = used_fleet(1);
    let wrong_password = format!("--nodes=redis://no:bad-key@{}", fleet[0].addr());
    for (args, status, cause) in [
        (["cron", "x", "0 25 * * *", "--", "true"], 64, "hour"),
        (["cron", "x", "@daily", "--tz=Etc/Unknown", "true"], 64, "time zone"),
        (["cron", "", "@daily", "--", "true"], 64, "name"),
        (["cron", "x", "@daily", "--nodes=redis://127.0.0.1/x", "true"], 64, "database"),
        (["cron", "x", "@daily", &wrong_password, "true"], 69, "WRONGPASS"),
        (["cron", "x", "@daily", "--tz", "UTC"], 64, "<COMMAND>"),
        (["cron", "x", "@daily", "--", "no-such-command"], 127, "not found"),
    ] {
        let output = run(&fleet, &args);
        assert!(
            output.status.code() == Some(status) && text(&output.stderr).contains(cause),
            "{output:?}"
        );
    }
}

#[test]
fn next_prints_local_times_without_a_server_or_config() {
    for args in
        [&["0 3 * * MON"][..], &["job", "0 3 * * MON", "--drain=1m", "--", "no-such-command"]]
    {
        let mut command = test_support::cli!("");
        command.args(["--config=missing", "cron", "--next", "5", "--tz=Asia/Tokyo"]).args(args);
        let output = command.output().unwrap();
        let times: Vec<&str> = text(&output.stdout).lines().collect();
        assert!(output.status.success() && times.len() == 5, "{output:?}");
        assert!(times.iter().all(|time| time.ends_with("T03:00:00+09:00 Mon")), "{times:?}");
        assert!(times.is_sorted_by(|a, b| a < b), "{times:?}");
    }
}
