//! `jobs cancel`, `jobs remove`, `jobs` during a quarantine, and the messages of jobs.

use crate::*;

/// Starts a replica of a job that only runs on request, and waits until it is registered.
fn replica(fleet: &Fleet, args: &[&str]) -> Held {
    let args = [&["cron", "--ttl=4s", "job", "0 0 29 2 *"], args].concat();
    let folder = tempfile::tempdir().unwrap();
    let quorumlock = quorumlock(fleet, &args).current_dir(folder.path()).spawn().unwrap();
    let replica = Held { quorumlock, folder, pids: Vec::new() };
    eventually("the job", LIMIT, || jobs(fleet, "status job").status.success());
    replica
}

fn jobs(fleet: &Fleet, args: &str) -> Output {
    run(fleet, &["jobs"].into_iter().chain(args.split_whitespace()).collect::<Vec<_>>())
}

#[test]
fn request_is_cancelled_and_the_job_removed() {
    let fleet = used_fleet(1);
    // Until the new server votes, a command cannot know that the job does not exist.
    assert!(run(&fleet, &["run", "other", "true"]).status.success());
    for action in ["cancel job", "remove job"] {
        assert_eq!(jobs(&fleet, action).status.code(), Some(1), "{action}");
    }
    let mut retired = replica(&fleet, &["true"]);
    signal(retired.quorumlock.id(), Signal::TERM);
    retired.status();
    for (action, changed) in [("run", true), ("cancel", true), ("cancel", false)] {
        assert_eq!(json(&fleet, &["jobs", action, "job", "--json"]).0["changed"], changed);
    }
    let mut running = Held::start(&fleet, &[], "echo $$ >pids; exec sleep 60", 1);
    assert_eq!(jobs(&fleet, "remove -w 0 job").status.code(), Some(75));
    signal(running.quorumlock.id(), Signal::TERM);
    running.status();
    assert!(jobs(&fleet, "pause job").status.success());
    let removed = jobs(&fleet, "remove -w 20s job");
    assert_eq!(text(&removed.stdout), "job is removed\n");
    assert!(text(&removed.stderr).contains("`quorumlock jobs resume`"), "{removed:?}");
    assert_eq!(text(&jobs(&fleet, "").stdout), "");
}

#[test]
fn overview_counts_the_completion_records() {
    let fleet = used_fleet(1);
    let _replica = replica(&fleet, &["true"]);
    for name in ["report:1", "report:2"] {
        assert!(run(&fleet, &["run", "--once-per=1h", name, "true"]).status.success());
    }

    let overview = jobs(&fleet, "");
    let table = text(&overview.stdout);
    assert!(table.contains("0 0 29 2 *") && table.contains("without a schedule: 2;"), "{table}");
    assert!(!table.contains("report:"), "{table}");
    for args in ["list", "--json"] {
        assert_eq!(text(&jobs(&fleet, args).stdout).matches("report:").count(), 2, "{args}");
    }
}

#[test]
fn verbose_skip_names_the_cooldown() {
    let fleet = used_fleet(1);
    let args = ["-v", "run", "--once-per=10h", "job", "true"];
    let [_ran, skipped] = [(); 2].map(|()| run(&fleet, &args));
    let why = text(&skipped.stderr);
    assert!(why.contains("90% of 10h") && why.contains("lasts another 8h 59m"), "{why}");
}

#[test]
fn quarantine_is_named_and_a_pause_is_stored() {
    let fleet = used_fleet(1);
    // The long TTL makes the quarantine outlast the test.
    let _holder =
        Held::start(&fleet, &["--ttl=60s", "--max-ttl=60s"], "echo $$ >pids; exec sleep 60", 1);
    fleet[0].restart();
    eventually("the quarantine", LIMIT, || {
        text(&run(&fleet, &["status"]).stdout).contains("quarantined")
    });
    for (args, status) in [("", 69), ("status", 69), ("status job", 69), ("pause job", 0)] {
        let output = jobs(&fleet, args);
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        assert!(text(&output.stderr).contains("is quarantined"), "{output:?}");
    }
    assert!(fleet[0].get("quorumlock:pause:job").unwrap().contains("opened="));
}

#[test]
#[ignore = "slow"]
fn stored_error_describes_how_the_command_ended() {
    for (args, error) in [
        (&["--", "sh", "-c", "kill -9 $$"][..], "the command was terminated by signal 9"),
        (&["--max-hold=100ms", "sleep", "60"], "it ran for longer than --max-hold"),
    ] {
        let fleet = used_fleet(1);
        let _replica = replica(&fleet, args);
        assert!(jobs(&fleet, "run job").status.success());
        eventually(error, LIMIT, || text(&jobs(&fleet, "status --json").stdout).contains(error));
    }
}

#[test]
fn invalid_period_is_reported_with_its_flag() {
    let fleet = used_fleet(1);
    for (period, rule) in [("1ms", "must be at least 2ms"), ("0", "must not be zero")] {
        let output = run(&fleet, &["run", "--once-per", period, "job", "true"]);
        assert_eq!(output.status.code(), Some(64));
        assert!(text(&output.stderr).contains(&format!("--once-per {rule}")), "{output:?}");
    }
}
