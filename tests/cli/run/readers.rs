//! `run -s`, and how the other subcommands treat its readers.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

use quorumlock::RunError;

use crate::{
    support::client::{builder, connect_all},
    *,
};

const UNTIL_FINISH: &str = "echo $$ >pids; until [ -e finish ]; do sleep 0.05; done";

fn reader(fleet: &Fleet) -> Held {
    Held::start(fleet, &["-s"], UNTIL_FINISH, 1)
}

/// The end of the default identity.
fn pid_of(held: &Held) -> String {
    format!(":{}", held.quorumlock.id())
}

fn finish(held: &mut Held) -> i32 {
    fs::write(held.folder.path().join("finish"), "").unwrap();
    held.status()
}

fn holders(fleet: &Fleet) -> Vec<Value> {
    json(fleet, &["who", "--json", "job"]).0.as_array().unwrap().clone()
}

fn identity_of(fleet: &Fleet, held: &Held) -> String {
    let identities = holders(fleet).into_iter().map(|row| row["holder"].clone());
    let mut identities = identities.map(|identity| identity.as_str().unwrap().to_owned());
    identities.find(|identity| identity.ends_with(&pid_of(held))).unwrap()
}

/// Starts a command with `-v`, and returns it with its message about the wait for `job`.
fn waiter(fleet: &Fleet, options: &[&str]) -> (Held, String) {
    let args = [&["-v", "run"], options, &["job", "true"]].concat();
    let mut quorumlock = quorumlock(fleet, &args).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(quorumlock.stderr.as_mut().unwrap()).lines().map(Result::unwrap);
    let message = lines.find(|line| line.contains("waiting for job")).unwrap();
    eventually("the queued waiter", LIMIT, || holders(fleet)[0]["waiters"].as_u64() > Some(0));
    (Held { quorumlock, folder: tempfile::tempdir().unwrap(), pids: Vec::new() }, message)
}

#[track_caller]
fn assert_fails(fleet: &Fleet, command: &str, status: i32, parts: &[&str]) {
    let output = run(fleet, &command.split(' ').collect::<Vec<_>>());
    assert_eq!(output.status.code(), Some(status), "{command}: {output:?}");
    assert!(output.stdout.is_empty(), "{command}: {output:?}");
    assert!(parts.iter().all(|part| text(&output.stderr).contains(part)), "{command}: {output:?}");
}

#[test]
fn readers_share_the_lock_and_exclude_a_plain_run() {
    let fleet = used_fleet(3);
    let mut first = reader(&fleet);
    for options in [&["-s"][..], &["--shared", "-n"], &["-s", "-w", "20"]] {
        let output =
            run(&fleet, &[&["run"], options, &["job", "printenv", "QUORUMLOCK_NAME"]].concat());
        assert_eq!(text(&output.stdout), "job\n", "{output:?}");
    }
    for command in ["run -n job echo", "run -x -n job echo", "run -x -w 0.2 job echo"] {
        assert_fails(&fleet, command, 75, &["held by readers, including", &pid_of(&first)]);
    }
    assert!(run(&fleet, &["run", "-n", "--permits", "1", "job", "true"]).status.success());

    assert_eq!(finish(&mut first), 0);
    let writer = Held::start(&fleet, &["-x"], UNTIL_FINISH, 1);
    for command in ["run -s -n job echo", "run -s -w 0.2 job echo"] {
        assert_fails(&fleet, command, 75, &[&pid_of(&writer)]);
    }
}

#[test]
fn waiting_writer_precedes_later_readers() {
    let fleet = used_fleet(1);
    let mut first = reader(&fleet);
    let (mut writer, message) = waiter(&fleet, &[]);
    assert!(
        message.contains("readers, including") && message.contains(&pid_of(&first)),
        "{message}"
    );

    assert_fails(&fleet, "run -s -n job echo", 75, &["a writer is waiting"]);
    assert_eq!([finish(&mut first), writer.status()], [0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_and_programs_share_one_name_and_token_sequence() {
    let fleet = used_fleet(1);
    let locker = connect_all(builder().urls(&fleet[0].url())).await;
    let script = |mode: &str, token: &str, unset: &str| {
        let print = format!("echo $QUORUMLOCK_NAME ${{{unset}-unset}} ${token}");
        let mut command = quorumlock(&fleet, &["run", mode, "job", "sh", "-c", &print]);
        let output = command.env(token, "1").env(unset, "1").output().unwrap();
        let token = text(&output.stdout).strip_prefix("job unset ");
        token.unwrap_or_else(|| panic!("{output:?}")).trim().parse::<u64>().unwrap()
    };
    let parse = |token: String| token.parse::<u64>().unwrap();

    let first_writer = script("-x", "QUORUMLOCK_TOKEN", "QUORUMLOCK_SHARED_TOKEN");
    let guard = locker.acquire_fenced("job").await.unwrap();
    assert_eq!(guard.resource(), "job");
    let rust_writer = parse(guard.token().to_string());
    guard.release().await.unwrap();
    let script_reader = script("-s", "QUORUMLOCK_SHARED_TOKEN", "QUORUMLOCK_TOKEN");
    let read = locker.run_shared("job", async |guard| Ok::<_, RunError>(guard.token()));
    let rust_reader = parse(read.await.unwrap().to_string());
    let last_writer = script("-x", "QUORUMLOCK_TOKEN", "QUORUMLOCK_SHARED_TOKEN");

    for reader in [script_reader, rust_reader] {
        let tokens = [first_writer, rust_writer, reader, last_writer];
        assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
    }
}

#[test]
fn options_that_do_not_fit_a_reader_are_usage_errors() {
    let fleet = used_fleet(1);
    for command in [
        "cron -s job @daily echo",
        "cron --shared --next 1 @daily",
        "run -s --once-per 1d job echo",
    ] {
        let advice =
            ["replicas from running together", "cron backup … -- quorumlock run -s db -- …"];
        assert_fails(&fleet, command, 64, &advice);
    }
    for command in ["lead -s job echo", "run -s --permits 2 job echo", "run -s -x job echo"] {
        assert_fails(&fleet, command, 64, &[]);
    }
}

#[test]
fn options_of_the_separate_read_write_lock_are_usage_errors() {
    let fleet = used_fleet(1);
    for option in ["--read", "--write"] {
        for command in [format!("run {option} job echo"), format!("run job {option} -- echo")] {
            assert_fails(&fleet, &command, 64, &[option, "passes -s", "stop all writers"]);
        }
    }
}

#[test]
fn who_lists_each_reader_with_its_mode() {
    let fleet = used_fleet(1);
    let readers = [reader(&fleet), reader(&fleet)];
    let _permit = Held::start(&fleet, &["--permits", "1"], UNTIL_FINISH, 1);

    for args in [&["who", "--json", "job"][..], &["who", "--json"]] {
        let (rows, _) = json(&fleet, args);
        let rows = rows.as_array().unwrap();
        let modes: Vec<_> = rows.iter().map(|row| [&row["lock"], &row["mode"]]).collect();
        assert_eq!(modes, [["job", "shared"], ["job", "shared"], ["job#1", "exclusive"]]);
    }
    let table = String::from_utf8(run(&fleet, &["who"]).stdout).unwrap();
    for reader in &readers {
        let is_its_row = |row: &str| row.contains(&pid_of(reader)) && row.contains("shared");
        assert!(table.contains("MODE") && table.lines().any(is_its_row), "{table}");
    }
}

#[test]
fn free_selects_every_reader_or_those_of_one_holder() {
    let fleet = used_fleet(1);
    let readers = [reader(&fleet), reader(&fleet), reader(&fleet)];
    assert_fails(&fleet, "free job", 64, &["held by readers, including", "all 3"]);

    let last = identity_of(&fleet, &readers[2]);
    assert!(run(&fleet, &["free", "-y", "job", "--holder", &last]).status.success());
    let left = holders(&fleet);
    assert!(left.len() == 2 && left.iter().all(|row| row["holder"] != last), "{left:?}");

    let output = run(&fleet, &["free", "-y", "job"]);
    assert_eq!(text(&output.stdout).matches("released job").count(), 2, "{output:?}");
    assert!(run(&fleet, &["run", "-n", "job", "true"]).status.success());
}

#[test]
#[ignore = "slow"]
fn revoke_ends_every_hung_reader_and_admits_the_waiting_writer() {
    let fleet = used_fleet(1);
    let mut readers = [reader(&fleet), reader(&fleet)];
    let (mut writer, _) = waiter(&fleet, &[]);

    let output = run(&fleet, &["revoke", "-y", "job"]);
    assert!(output.status.success(), "{output:?}");
    for reader in &mut readers {
        assert!(text(&output.stdout).contains(&format!("{})", pid_of(reader))), "{output:?}");
        assert!(!reader.runs());
        assert_eq!(reader.status(), 70);
    }
    assert_eq!(writer.status(), 0);
}

#[test]
#[ignore = "slow"]
fn revoke_follows_only_the_selected_reader() {
    let fleet = used_fleet(1);
    let mut spared = reader(&fleet);
    let mut selected = reader(&fleet);

    // This reader stays listed as revoked for longer than the command would wait for the selected one.
    let earlier = Held::start(&fleet, &["-s", "--ttl=5m", "--max-ttl=5m"], UNTIL_FINISH, 1);
    let args = ["revoke", "-y", "job", "--holder", &identity_of(&fleet, &earlier)];
    let quorumlock = quorumlock(&fleet, &args).spawn().unwrap();
    let _revoking = Held { quorumlock, folder: tempfile::tempdir().unwrap(), pids: Vec::new() };
    eventually("the first revocation", LIMIT, || {
        holders(&fleet).iter().any(|row| row["holder"] == "revoked lock")
    });

    let output = run(&fleet, &["revoke", "-y", "job", "--holder", &identity_of(&fleet, &selected)]);
    assert!(output.status.success() && !selected.runs(), "{output:?}");
    assert_eq!([selected.status(), finish(&mut spared)], [70, 0]);
}

#[test]
fn reader_is_not_taken_for_a_running_job() {
    let fleet = used_fleet(1);
    let mut held = reader(&fleet);
    for command in [
        "run -n --once-per 1d job echo",
        "run -w 0.3 --once-per 1d job echo",
        "jobs reset -w 0 job",
        "jobs remove -w 0 job",
    ] {
        assert_fails(&fleet, command, 75, &["held by readers, including", &pid_of(&held)]);
    }

    let (mut job, message) = waiter(&fleet, &["--once-per", "1d"]);
    assert!(message.contains("held by readers"), "{message}");
    assert_eq!([finish(&mut held), job.status()], [0, 0]);
    assert_eq!(json(&fleet, &["jobs", "--json"]).0[0]["job"], "job");
}
