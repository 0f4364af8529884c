//! `lead` and `cron` during outages, password rotations and deployments.

use std::{
    io::{BufRead, BufReader},
    os::unix::{fs::PermissionsExt, process::ExitStatusExt},
    process::Stdio,
    time::SystemTime,
};

use crate::*;

const LEAD: &[&str] = &["lead", "job"];
const CRON: &[&str] = &["cron", "job", "* * * * * *"];
/// Runs until the file `done` exists. Logs SIGHUP, and exits with status 0 on SIGTERM.
const WORKER: &str = "trap 'echo hangup >&2' HUP; trap 'echo stopped >&2; exit 0' TERM
    echo $$ >>pids; until [ -e done ]; do sleep 0.1; done";

/// Starts a script with its stderr in the file `log`. The file `secret` contains a password.
fn start(fleet: &Fleet, args: &[&str], config: &str, script: &str) -> Held {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("config"), config).unwrap();
    fs::write(folder.path().join("secret"), "old-secret").unwrap();
    let log = fs::File::create(folder.path().join("log")).unwrap();
    let mut command = quorumlock(fleet, &[args, &["--config=config", "sh", "-c", script]].concat());
    let quorumlock = command.current_dir(folder.path()).stderr(log).spawn().unwrap();
    Held { quorumlock, folder, pids: Vec::new() }
}

impl Held {
    fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).unwrap()
    }

    #[track_caller]
    fn wait_for_log(&self, part: &str) {
        eventually(part, LIMIT, || self.log().contains(part));
    }

    fn starts(&self) -> usize {
        read_pids(self.folder.path()).len()
    }

    #[track_caller]
    fn wait_for_starts(&self, count: usize) {
        eventually("the command to start", LIMIT, || self.starts() >= count);
    }

    #[track_caller]
    fn exit_code(&mut self) -> i32 {
        eventually("the exit", LIMIT, || self.quorumlock.try_wait().unwrap().is_some());
        self.status()
    }
}

/// Returns an hourly schedule that is due in a few seconds.
fn soon() -> String {
    let due = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 5;
    format!("{} {} * * * *", due % 60, due / 60 % 60)
}

fn has_completion_record(fleet: &Fleet) -> bool {
    text(&run(fleet, &["jobs", "--json"]).stdout).contains("job@occurrence")
}

#[test]
#[ignore = "slow"]
fn outage_and_rejected_password_are_reported_and_the_file_is_reread() {
    let fleet = Fleet::with_args(1, &["--user", "app", "on", ">old-secret", "~*", "&*", "+@all"]);
    let config = "username = 'app'\npassword_file = 'secret'";
    let all = [&["lead", "other"], CRON].map(|args| start(&fleet, args, config, WORKER));
    for held in &all {
        held.wait_for_starts(1);
    }
    fs::write(all[1].folder.path().join("done"), "").unwrap();
    fleet[0].ok(&["ACL", "SETUSER", "app", "resetpass", ">new-secret"]);
    fleet[0].command(&["CLIENT", "KILL", "USER", "app"]);
    for held in &all {
        held.wait_for_log("WRONGPASS");
        held.wait_for_log("is unavailable");
        fs::write(held.folder.path().join("secret"), "new-secret").unwrap();
    }
    for held in &all {
        held.wait_for_log("is available again");
    }
    fleet[0].kill();
    for held in &all {
        held.wait_for_log("refused");
        assert!(!held.log().contains("-secret"), "{}", held.log());
    }
}

#[test]
fn failed_run_is_reported_once() {
    let fleet = used_fleet(1);
    let script = "[ -e pids ] || { echo $$ >pids; exit 3; }; echo $$ >>pids";
    let held = start(&fleet, CRON, "", script);
    held.wait_for_starts(2);
    assert_eq!(held.log().matches("status 3").count(), 1, "{}", held.log());
}

#[test]
fn command_that_cannot_start_is_refused_without_a_server() {
    let (fleet, folder) = (used_fleet(1), tempfile::tempdir().unwrap());
    fleet[0].kill();
    for (name, content, mode) in [
        ("plain", "true\n", 0o644),
        ("crlf", "#!/bin/sh\r\n", 0o755),
        ("indirect", "#!/usr/bin/env no-such-shell\n", 0o755),
    ] {
        fs::write(folder.path().join(name), content).unwrap();
        fs::set_permissions(folder.path().join(name), fs::Permissions::from_mode(mode)).unwrap();
    }
    for (program, status, cause) in [
        ("./missing", 127, "not found"),
        ("", 127, "not found"),
        ("echo ran", 127, "remove the quotes"),
        ("plain", 126, "not executable"),
        ("./", 126, "directory"),
        ("./crlf", 127, "CRLF"),
        ("indirect", 127, "interpreter no-such-shell"),
    ] {
        for args in [LEAD, CRON] {
            let mut command = quorumlock(&fleet, args);
            command.arg(program).current_dir(folder.path()).env("PATH", folder.path());
            let output = command.output().unwrap();
            assert_eq!(output.status.code(), Some(status), "{program}: {output:?}");
            assert!(text(&output.stderr).contains(cause), "{program}: {output:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn signal_that_the_command_survived_does_not_end_the_candidacy() {
    support::process::stop_ignoring(Signal::HUP);
    for args in [LEAD, CRON] {
        let fleet = used_fleet(1);
        let held = start(&fleet, args, "", WORKER);
        held.wait_for_starts(1);
        signal(held.quorumlock.id(), Signal::HUP);
        held.wait_for_log("hangup");
        fleet[0].command(&["DEL", "quorumlock:lock:job"]);
        held.wait_for_starts(2);
    }
}

#[test]
#[ignore = "slow"]
fn sigterm_ends_the_candidacy_even_if_the_lock_is_lost_first() {
    let fleet = used_fleet(1);
    let script =
        "trap 'echo slow >&2; trap - TERM' TERM; echo $$ >>pids; while :; do sleep 0.1; done";
    let mut held = start(&fleet, LEAD, "", script);
    held.wait_for_starts(1);
    signal(held.quorumlock.id(), Signal::TERM);
    held.wait_for_log("slow");
    fleet[0].command(&["DEL", "quorumlock:lock:job"]);
    assert_eq!((held.exit_code(), held.starts()), (70, 1));
}

#[test]
fn drain_lets_the_run_finish_and_starts_no_other() {
    let fleet = used_fleet(1);
    let mut held = start(&fleet, &[CRON, &["--drain=1h"]].concat(), "", WORKER);
    held.wait_for_starts(1);
    signal(held.quorumlock.id(), Signal::TERM);
    held.wait_for_log("draining");
    fs::write(held.folder.path().join("done"), "").unwrap();
    assert_eq!((held.exit_code(), held.starts()), (143, 1));
    assert!(!held.log().contains("stopped") && has_completion_record(&fleet), "{}", held.log());
}

#[test]
fn run_that_outlasts_the_drain_is_not_complete() {
    for (drain, is_signalled_twice) in [("--drain=200ms", false), ("--drain=1h", true)] {
        let fleet = used_fleet(1);
        let mut held = start(&fleet, &[CRON, &[drain]].concat(), "", WORKER);
        held.wait_for_starts(1);
        signal(held.quorumlock.id(), Signal::TERM);
        held.wait_for_log("draining");
        if is_signalled_twice {
            signal(held.quorumlock.id(), Signal::TERM);
        }
        assert_eq!((held.exit_code(), held.starts()), (143, 1));
        assert!(held.log().contains("stopped") && !has_completion_record(&fleet), "{}", held.log());
    }
}

#[test]
#[ignore = "slow"]
fn first_run_is_caught_up_when_the_server_is_late() {
    let fleet = used_fleet(1);
    fleet[0].kill();
    let due = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 5;
    let schedule = format!("{} {} * * * *", due % 60, due / 60 % 60);
    let held =
        start(&fleet, &["cron", "job", &schedule], "", "echo $QUORUMLOCK_SCHEDULED_AT >pids");
    // The message follows the connect timeout of 5 s.
    held.wait_for_log("waiting for the servers");
    fleet[0].restart();
    held.wait_for_starts(1);
    assert_eq!(u64::from(read_pids(held.folder.path())[0]), due);
}

#[test]
fn standby_logs_its_wait_and_its_election() {
    let fleet = used_fleet(1);
    let leader = start(&fleet, LEAD, "", WORKER);
    leader.wait_for_starts(1);
    let standby = start(&fleet, LEAD, "", WORKER);
    standby.wait_for_log("waiting for job (held by");
    fs::write(leader.folder.path().join("done"), "").unwrap();
    standby.wait_for_starts(1);
    assert!(standby.log().ends_with("elected as the leader of job\n"), "{}", standby.log());
    assert_eq!(standby.log().lines().count(), 2, "{}", standby.log());
}

#[test]
fn cron_logs_its_time_zone_and_next_run() {
    let fleet = used_fleet(1);
    for (options, zone, expected, has_hint) in [
        (&[][..], "UTC", "T03:00:00+00:00", true),
        (&["--tz", "UTC"], "UTC", "T03:00:00+00:00", false),
        (&["--tz", "Asia/Tokyo"], "Asia/Tokyo", "T03:00:00+09:00", false),
    ] {
        let mut cron =
            quorumlock(&fleet, &[&["cron"], options, &["job", "0 3 * * *", "true"]].concat());
        let mut cron = cron.env("TZ", "Asia/Tokyo").stderr(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(cron.stderr.take().unwrap()).lines().next().unwrap().unwrap();
        cron.kill().unwrap();
        cron.wait().unwrap();
        assert!(line.contains(zone) && line.contains(expected), "{line}");
        assert_eq!(line.contains("TZ is ignored"), has_hint, "{line}");
    }
}

#[test]
#[ignore = "slow"]
fn standby_that_starts_in_a_quarantine_logs_its_wait_for_the_leader() {
    let fleet = used_fleet(1);
    let leader = start(&fleet, LEAD, "", WORKER);
    leader.wait_for_starts(1);

    // The leader keeps its key through the quarantine.
    fleet[0].del("quorumlock:marker");
    let standby = start(&fleet, LEAD, "", WORKER);
    standby.wait_for_log("waiting for a quorum");

    let impatient = run(&fleet, &["run", "-w", "0", "other", "true"]);
    assert!(text(&impatient.stderr).contains("or use -n"), "{impatient:?}");
    standby.wait_for_log("waiting for job (held by");
}

#[test]
fn announced_run_includes_its_jitter() {
    let fleet = used_fleet(1);
    let mut cron = quorumlock(&fleet, &["cron", "--jitter=1h", "job", "@every 1000000h", "true"]);
    let mut cron = cron.stderr(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(cron.stderr.take().unwrap()).lines().next().unwrap().unwrap();
    cron.kill().unwrap();
    cron.wait().unwrap();
    assert!(line.contains("next run: 2084-01-29T16:") && !line.contains(":00:00+"), "{line}");
}

#[test]
fn command_that_exits_cleanly_at_a_signal_is_not_recorded() {
    [Signal::INT, Signal::HUP, Signal::QUIT].into_iter().for_each(support::process::stop_ignoring);
    let script =
        "trap 'exit 0' TERM INT HUP QUIT; ulimit -c 0; echo $$ >>pids; while :; do sleep 0.1; done";
    let once: &[&str] = &["run", "--once-per=1h", "job"];
    for args in [once, &[once, &["--single-child"]].concat(), CRON] {
        for stop in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT] {
            let fleet = used_fleet(1);
            let mut held = start(&fleet, args, "", script);
            held.wait_for_starts(1);
            signal(held.quorumlock.id(), stop);

            // After SIGINT, the process dies of that signal.
            let status = held.quorumlock.wait().unwrap();
            let shown = status.code().or(status.signal().map(|signal| 128 + signal));
            assert_eq!(shown, Some(128 + stop.as_raw()), "{args:?}: {}", held.log());
            assert!(!fleet[0].keys().iter().any(|key| key.contains(":done:")), "{args:?}");
        }
    }
}

#[test]
fn another_machine_finishes_a_stopped_run() {
    let fleet = used_fleet(1);
    let schedule = soon();
    let args = ["cron", "job", &schedule];
    let mut stopped = start(&fleet, &args, "", WORKER);
    stopped.wait_for_starts(1);
    let other = start(&fleet, &args, "", "echo $$ >pids");
    signal(stopped.quorumlock.id(), Signal::TERM);
    assert_eq!(stopped.exit_code(), 143);
    other.wait_for_starts(1);
}

#[cfg(target_os = "linux")]
#[test]
fn signal_to_all_processes_of_a_draining_run_records_no_success() {
    let fleet = used_fleet(1);
    let mut held = start(&fleet, &[CRON, &["--drain=1h"]].concat(), "", WORKER);
    held.wait_for_starts(1);
    let main = held.quorumlock.id();
    let children = fs::read_to_string(format!("/proc/{main}/task/{main}/children")).unwrap();

    // The order of systemd's default `KillMode`.
    signal(main, Signal::TERM);
    for child in children.split_whitespace() {
        signal(child.parse().unwrap(), Signal::TERM);
    }
    signal(read_pids(held.folder.path())[0], Signal::TERM);
    assert_eq!(held.exit_code(), 143);
    assert!(held.log().contains("stopped") && !has_completion_record(&fleet), "{}", held.log());
}

#[test]
fn sigterm_that_ends_a_background_process_fails_the_command() {
    let fleet = used_fleet(1);
    let args = ["run", "--ttl=60s", "--max-ttl=60s", "job"];
    let mut held = start(&fleet, &args, "", "sleep 60 & echo $$ >pids");
    held.wait_for_starts(1);
    let command = read_pids(held.folder.path())[0];
    eventually("the exit", LIMIT, || process_state(command).is_none());
    signal(held.quorumlock.id(), Signal::TERM);
    assert_eq!(held.exit_code(), 70);
}

#[test]
fn command_that_signals_its_own_group_can_succeed() {
    let fleet = used_fleet(1);
    let script = "trap '' TERM; kill -TERM $PPID $$";
    let mut held = start(&fleet, &["run", "--once-per=1h", "job"], "", script);
    assert_eq!(held.exit_code(), 0);
    assert!(fleet[0].get("quorumlock:done:job").is_some());
}

#[test]
fn terminated_background_process_fails_a_successful_command() {
    let fleet = used_fleet(1);
    let abandons = "sleep 60 &";
    for (args, script, status) in [
        (&["run", "job"][..], abandons, 70),
        (LEAD, abandons, 70),
        (&["run", "--once-per=1h", "job"], abandons, 70),
        (&["run", "job"], "sleep 60 & exit 3", 3),
    ] {
        let mut held = start(&fleet, &[args, &["--ttl=4s"]].concat(), "", script);
        assert_eq!(held.exit_code(), status, "{args:?}");
        let log = held.log();
        assert!(log.contains("wait for them") && log.contains("setsid"), "{log}");
    }
}

#[test]
fn successful_command_that_abandons_a_process_is_not_repeated() {
    let fleet = used_fleet(1);
    let args = ["run", "--once-per=1h", "--ttl=4s", "job"];
    for (script, status) in [("sleep 60 & exit 3", 3), ("sleep 60 &", 70), ("exit 4", 0)] {
        assert_eq!(start(&fleet, &args, "", script).exit_code(), status, "{script}");
    }
}

#[test]
fn run_that_abandons_a_process_fails_without_a_retry() {
    let fleet = used_fleet(1);
    let schedule = soon();
    let args = ["cron", "--ttl=4s", "job", &schedule];
    let machines = [(); 2].map(|()| start(&fleet, &args, "", "echo $$ >>pids; sleep 60 &"));
    let starts = || machines.iter().map(Held::starts).sum::<usize>();
    let have_given_up = || machines.iter().all(|held| held.log().contains("giving up"));
    eventually("the end of the occurrence", LIMIT, || have_given_up() || starts() > 1);

    assert_eq!(starts(), 1);
    let status = run(&fleet, &["jobs", "status", "job"]);
    assert!(text(&status.stdout).contains("background processes"), "{status:?}");
    assert!(!has_completion_record(&fleet));
}
