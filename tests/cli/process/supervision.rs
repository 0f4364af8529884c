//! `quorumlock run` stops the command before another client can acquire its lock.

use std::{fs, io::Write, process::Stdio, time::Instant};

use crate::{
    support::{Server, timing::measure_stall},
    *,
};

/// Two processes that only SIGKILL ends.
const STUBBORN: &str = "
    trap '' TERM HUP INT
    sh -c 'echo $$ >>pids; while :; do sleep 1; done' &
    echo $$ >>pids
    while :; do sleep 1; done";

const TTL: Duration = Duration::from_secs(4);

fn stubborn(fleet: &Fleet) -> Held {
    Held::start(fleet, &["--ttl", "4s"], STUBBORN, 2)
}

fn delete_locks(fleet: &Fleet) {
    // A slow node may not have the key yet, so only require a majority.
    let delete = |server: &Server| server.command(&["DEL", "quorumlock:lock:job"]).into_int();
    assert!(fleet.iter().map(delete).sum::<i64>() >= 2);
}

#[test]
#[ignore = "slow"]
fn exit_status_reports_the_outcome() {
    let fleet = used_fleet(1);
    let status = |args: &[&str]| run(&fleet, args).status.code().unwrap();
    let name_and_token = "test $QUORUMLOCK_NAME = a:b && test $QUORUMLOCK_TOKEN -gt 0 && exit 3";
    assert_eq!(status(&["run", "a:b", "--", "sh", "-c", name_and_token]), 3);
    assert_eq!(status(&["run", "x", "sh", "-c", "kill -KILL $$"]), 137);
    assert_eq!(status(&["run", "x", "--", "./there-is-no-such-command"]), 127);
    assert_eq!(status(&["run", "x", "--", "/"]), 126);
    assert_eq!(status(&["run", "x"]), 64);
    assert_eq!(status(&["run", "--ttl", "5m", "x", "true"]), 64);
    assert!(fleet[0].keys().iter().all(|key| key.contains(":fence:")), "no lock is left");

    let held = Held::start(&fleet, &[], "echo $$ >pids; exec sleep 60", 1);
    let busy = run(&fleet, &["run", "-n", "job", "true"]);
    assert_eq!(busy.status.code(), Some(75));
    let holder = format!(":{})", held.quorumlock.id());
    assert!(text(&busy.stderr).contains(&holder), "{}", text(&busy.stderr));
    assert_eq!(status(&["run", "-w", "100ms", "-E", "4", "job", "true"]), 4);
    let silent = run(&fleet, &["run", "-n", "-E", "0", "job", "true"]);
    assert!(silent.status.success() && silent.stderr.is_empty());

    fleet[0].kill();
    assert_eq!(status(&["run", "job", "true"]), 69);
}

#[test]
#[ignore = "slow"]
fn permits_limit_concurrent_commands() {
    let fleet = used_fleet(1);
    let held = || Held::start(&fleet, &["--permits", "2"], "echo $$ >pids; exec sleep 60", 1);
    let both = [held(), held()];
    let third = run(&fleet, &["run", "-n", "--permits", "2", "job", "true"]);
    assert_eq!(third.status.code(), Some(75), "{}", text(&third.stderr));
    let who = run(&fleet, &["who"]);
    assert!(text(&who.stdout).contains("job#1") && text(&who.stdout).contains("job#2"));
    drop(both);
    let waiting = run(&fleet, &["run", "-w", "20s", "--permits", "2", "job", "true"]);
    assert!(waiting.status.success(), "{}", text(&waiting.stderr));
    assert_eq!(run(&fleet, &["run", "--permits", "513", "job", "true"]).status.code(), Some(64));
}

#[test]
#[ignore = "slow"]
fn lock_loss_terminates_the_command_and_its_children() {
    let fleet = used_fleet(3);
    let gentle = "
        sh -c 'echo $$ >>pids; exec sleep 60' &
        trap 'echo >ended; exit 0' TERM
        echo $$ >>pids
        wait";
    let mut held = Held::start(&fleet, &[], gentle, 2);
    delete_locks(&fleet);
    assert_eq!(held.status(), 70);
    assert!(!held.runs() && held.folder.path().join("ended").exists());

    let mut held = stubborn(&fleet);
    delete_locks(&fleet);
    assert_eq!(held.status(), 70);
    assert!(!held.runs());
}

#[tokio::test]
#[ignore = "slow"]
async fn command_stops_before_expiry_when_nodes_are_unresponsive() {
    let fleet = used_fleet(3);
    let mut held = stubborn(&fleet);
    let (took, stall) = measure_stall(async {
        fleet.iter().for_each(Server::freeze);
        let frozen = Instant::now();
        eventually("the end of the command", LIMIT, || !held.runs());
        frozen.elapsed()
    })
    .await;

    assert!(took < TTL + stall, "it ended after {took:?}, with a stall of {stall:?}");
    assert_eq!(held.status(), 70);
    fleet.iter().for_each(Server::thaw);
}

#[test]
#[ignore = "slow"]
fn a_command_does_not_outlive_the_lock_of_a_killed_or_stopped_quorumlock() {
    let fleet = used_fleet(3);
    for deadly in [Signal::KILL, Signal::STOP] {
        let held = stubborn(&fleet);
        signal(held.quorumlock.id(), deadly);
        let next = run(&fleet, &["run", "job", "true"]);
        assert!(next.status.success() && !held.runs(), "{deadly:?}");
    }
}

#[test]
fn a_command_ends_with_its_watcher() {
    let fleet = used_fleet(1);
    let mut held = Held::start(&fleet, &[], &format!("echo $PPID >watcher{STUBBORN}"), 2);
    let watcher = fs::read_to_string(held.folder.path().join("watcher")).unwrap();
    signal(watcher.trim().parse().unwrap(), Signal::KILL);
    assert_eq!(held.status(), 70);
    assert!(!held.runs());
}

#[test]
fn loss_detected_at_release_is_reported() {
    let fleet = used_fleet(3);
    let waits = "echo $$ >pids; while ! test -e go; do sleep 0.01; done";
    let mut held = Held::start(&fleet, &["--ttl=60s", "--max-ttl=60s"], waits, 1);
    delete_locks(&fleet);
    fs::write(held.folder.path().join("go"), "").unwrap();
    assert_eq!(held.status(), 70);
}

#[test]
fn signals_go_to_the_command_and_end_a_wait_for_the_lock() {
    let fleet = used_fleet(1);
    let traps = "
        trap 'echo >told' USR1
        trap 'exit 7' TERM
        sleep 60 &
        echo $$ >pids
        while :; do wait; done";
    let mut held = Held::start(&fleet, &[], traps, 1);
    let mut waiter = quorumlock(&fleet, &["run", "job", "true"]).spawn().unwrap();
    let waits = || fleet[0].keys().contains(&"quorumlock:wait:job".to_owned());
    eventually("a waiter", LIMIT, waits);
    signal(waiter.id(), Signal::TERM);
    assert_eq!(waiter.wait().unwrap().code(), Some(143));
    assert!(!waits(), "it left the queue");

    signal(held.quorumlock.id(), Signal::USR1);
    eventually("the signal", LIMIT, || held.folder.path().join("told").exists());
    signal(held.quorumlock.id(), Signal::TERM);
    assert_eq!(held.status(), 7);
}

#[test]
fn background_processes_stop_before_the_release() {
    let fleet = used_fleet(1);
    let leaves = "
        echo -n >pids
        sh -c 'echo $$ >>pids; sleep 0.2; echo >written' &
        sh -c 'echo $$ >>pids; exec sleep 60' &
        while test \"$(wc -l <pids)\" != 2; do sleep 0.01; done";
    let mut held = Held::start(&fleet, &["--ttl", "2s"], leaves, 2);
    assert_eq!(held.status(), 70);
    assert!(!held.runs() && held.folder.path().join("written").exists());
}

#[test]
fn reelected_leader_restarts_its_command() {
    let fleet = used_fleet(3);
    let script = "echo $$ >>pids; exec sleep 60";
    let mut leader = Held::begin(&fleet, &["lead", "--ttl", "4s"], script, 1);
    delete_locks(&fleet);
    eventually("the next term", LIMIT, || read_pids(leader.folder.path()).len() == 2);
    assert!(!leader.runs(), "the command of the first term");
    assert_eq!(run(&fleet, &["run", "-n", "job", "true"]).status.code(), Some(75));
    signal(leader.quorumlock.id(), Signal::TERM);
    assert_eq!(leader.status(), 143);
    assert_eq!(run(&fleet, &["lead", "job", "sh", "-c", "exit 5"]).status.code(), Some(5));
}

#[test]
#[ignore = "slow"]
fn a_command_runs_once_in_each_period_if_it_succeeds() {
    let fleet = used_fleet(3);
    let once = |options: &[&str], script| {
        let args = [&["run", "--once-per", "1d"], options, &["job", "sh", "-c", script]].concat();
        run(&fleet, &args)
    };
    let mut held = Held::start(&fleet, &["--once-per", "1d", "--ttl", "4s"], STUBBORN, 2);
    assert_eq!(once(&["-n"], "true").status.code(), Some(75));
    delete_locks(&fleet);
    assert_eq!(held.status(), 70);
    assert!(!held.runs());

    assert_eq!(once(&[], "exit 3").status.code(), Some(3));
    let held = Held::start(&fleet, &["--once-per", "1d"], "echo $$ >pids; sleep 0.5", 1);
    let again = once(&[], "echo again");
    assert!(!held.runs(), "it waited for the other");
    assert!(again.status.success() && again.stdout.is_empty() && again.stderr.is_empty());
}

#[test]
fn completed_job_is_skipped_even_if_its_lock_is_held() {
    let fleet = used_fleet(1);
    let once = |program: &str| run(&fleet, &["run", "-n", "--once-per", "1d", "job", program]);
    assert!(once("true").status.success());
    let _held = Held::start(&fleet, &[], "echo $$ >pids; exec sleep 60", 1);
    assert_eq!(once("false").status.code(), Some(0));
}

/// Uses `script` to provide a pseudo-terminal.
#[cfg(target_os = "linux")]
#[test]
fn command_reads_from_the_terminal_and_restores_it() {
    let fleet = used_fleet(1);
    let quorumlock = env!("CARGO_BIN_EXE_quorumlock");
    let reads = format!("{quorumlock} run job sh -c 'read a; echo one $a'; read b; echo two $b");
    let mut script = Command::new("timeout");
    script.args(["20", "script", "--quiet", "--return", "--command", &reads, "/dev/null"]);
    script.env("QUORUMLOCK_NODES", fleet.urls().join(",")).env("SHELL", "/bin/sh");
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    script.stdin.as_mut().unwrap().write_all(b"for it\nfor us\n").unwrap();
    let printed = script.wait_with_output().unwrap().stdout;
    assert!(
        text(&printed).contains("one for it") && text(&printed).contains("two for us"),
        "{printed:?}"
    );
}

#[test]
fn only_a_command_with_a_permit_receives_its_number() {
    let fleet = used_fleet(1);
    let printed = |args: &[&str]| {
        let args = [&["run"], args, &["sh", "-c", "echo ${QUORUMLOCK_PERMIT-unset}"]].concat();
        let output = quorumlock(&fleet, &args).env("QUORUMLOCK_PERMIT", "9").output().unwrap();
        text(&output.stdout).trim().to_owned()
    };

    let script = "echo $QUORUMLOCK_PERMIT >permit; echo $$ >pids; exec sleep 60";
    let held = Held::start(&fleet, &["--permits", "2"], script, 1);
    let first = fs::read_to_string(held.folder.path().join("permit")).unwrap();
    let mut numbers = [first.trim().to_owned(), printed(&["--permits", "2", "job"])];
    numbers.sort();
    assert_eq!(numbers, ["1", "2"]);

    for args in [&["other#1"][..], &["-s", "other"], &["--once-per", "1h", "other"]] {
        assert_eq!(printed(args), "unset", "{args:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn command_dies_if_quorumlock_and_its_watcher_are_killed_together() {
    for action in ["run", "lead"] {
        let fleet = used_fleet(1);
        let script = "trap '' TERM; echo $PPID >watcher; echo $$ >pids; exec sleep 600";
        let held = Held::begin(&fleet, &[action], script, 1);
        let watcher = fs::read_to_string(held.folder.path().join("watcher")).unwrap();

        // Neither process may react to the death of the other.
        signal(held.quorumlock.id(), Signal::STOP);
        signal(watcher.trim().parse().unwrap(), Signal::KILL);
        signal(held.quorumlock.id(), Signal::KILL);
        eventually("the end of the command", LIMIT, || !held.runs());
    }
}
