//! `revoke`, and the selection of locks that it shares with `free`.

use std::process::Stdio;

use crate::*;

const KEY: &str = "quorumlock:lock:job";

fn value_of(identity: &str) -> String {
    format!("{}@{identity}", "1".repeat(32))
}

fn plant(fleet: &Fleet, name: &str, identity: &str) {
    fleet[0].ok(&["SET", &format!("quorumlock:lock:{name}"), &value_of(identity), "EX", "600"]);
}

#[test]
#[ignore = "slow"]
fn revoke_ends_the_command_and_waits_for_the_expiry() {
    let fleet = used_fleet(1);
    let mut held = Held::start(&fleet, &[], "echo $$ >pids; exec sleep 60", 1);
    assert_eq!(run(&fleet, &["revoke", "job"]).status.code(), Some(64));

    let output = run(&fleet, &["revoke", "--yes", "job"]);
    assert!(
        output.status.success() && text(&output.stdout).starts_with("revoked job"),
        "{output:?}"
    );
    assert!(!held.runs() && !fleet[0].exists(KEY));
    assert_ne!(held.status(), 0);
    assert_eq!(run(&fleet, &["revoke", "--yes", "job"]).status.code(), Some(1));
}

#[test]
#[ignore = "slow"]
fn revoke_fails_if_the_holder_restores_its_key_after_a_restart() {
    let fleet = used_fleet(1);
    plant(&fleet, "job", "pod-1");
    let revoke =
        quorumlock(&fleet, &["revoke", "-y", "job"]).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the revocation", LIMIT, || fleet[0].get(KEY).unwrap().ends_with("revoked lock"));

    fleet[0].restart();
    eventually("a read of the empty server", LIMIT, || fleet[0].calls("eval") > 5);
    plant(&fleet, "job", "pod-1");
    let output = revoke.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(69));
    assert!(text(&output.stderr).contains("has kept it"), "{output:?}");
}

#[test]
fn prefix_and_holder_select_locks() {
    let fleet = Fleet::start(1);
    for (name, identity) in [
        ("a:1", "pod-1"),
        ("a:2", "pod-2"),
        ("a:3", "pod-1"),
        ("b", "pod-1"),
        ("c", "detached lock"),
    ] {
        plant(&fleet, name, identity);
    }

    for (command, status, left) in [
        ("free -y", 64, 5),
        ("free -y --prefix=", 64, 5),
        ("free --prefix a:", 64, 5),
        ("free -y b --holder pod-2", 1, 5),
        ("revoke -y --prefix c", 64, 5),
        ("free -y --prefix a: --holder pod-1", 0, 3),
        ("free -y --holder pod-1", 0, 2),
    ] {
        let output = run(&fleet, &command.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(status), "{command}: {output:?}");
        assert_eq!(fleet[0].command(&["DBSIZE"]).into_int(), left, "{command}");
    }
    assert!(fleet[0].exists("quorumlock:lock:a:2"));
}

#[test]
fn thousand_locks_take_few_connections_and_show_progress() {
    for (subcommand, progress) in [("free", "released"), ("revoke", "processed 200 of 1000")] {
        let fleet = used_fleet(1);
        let plant =
            "for i = 1, 1000 do redis.call('SET', 'quorumlock:lock:' .. i, ARGV[1], 'EX', 600) end";
        fleet[0].command(&["EVAL", plant, "0", &value_of("pod-7")]);
        let before = fleet[0].total_connections();

        let folder = tempfile::tempdir().unwrap();
        let log = fs::File::create(folder.path().join("log")).unwrap();
        let mut command = quorumlock(&fleet, &[subcommand, "--yes", "--holder", "pod-7"]);
        let quorumlock = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let held = Held { quorumlock, folder, pids: Vec::new() };

        let log = || fs::read_to_string(held.folder.path().join("log")).unwrap();
        eventually("all locks", LIMIT, || {
            log().contains("waiting for the expiry") || log().lines().count() == 1_000
        });
        assert!(log().contains(progress), "{}", log());
        let connections = fleet[0].total_connections() - before;
        assert!(connections < 25, "{subcommand}: {connections}");
    }
}

#[test]
fn name_of_partitions_gets_a_hint() {
    let fleet = used_fleet(1);
    plant(&fleet, "orders#member-7", "pod-1");
    for (name, is_hinted) in [("orders", true), ("other", false)] {
        for subcommand in ["who", "revoke", "free"] {
            let output = run(&fleet, &[subcommand, name]);
            assert_eq!(output.status.code(), Some(1));
            assert_eq!(
                text(&output.stderr).contains("--prefix 'orders#'"),
                is_hinted,
                "{output:?}"
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn standby_succeeds_a_revoked_leader() {
    let fleet = used_fleet(1);
    let folder = tempfile::tempdir().unwrap();
    let log = || fs::read_to_string(folder.path().join("log")).unwrap_or_default();
    let _replicas = ["a", "b"].map(|name| {
        let script = format!("printf {name} >>log; exec sleep 600");
        let mut command = quorumlock(&fleet, &["lead", "--ttl=3s", "job", "sh", "-c", &script]);
        let quorumlock = command.current_dir(&folder).spawn().unwrap();
        Held { quorumlock, folder: tempfile::tempdir().unwrap(), pids: Vec::new() }
    });

    for terms in 1..=5 {
        eventually("a leader", LIMIT, || log().len() >= terms);
        run(&fleet, &["revoke", "--yes", "job"]);
    }
    assert!(!log().contains("aa") && !log().contains("bb"), "{}", log());
}

#[test]
fn advice_on_a_long_ttl_works_in_the_cli() {
    let output = run(&used_fleet(1), &["run", "--ttl", "5m", "job", "true"]);
    let advice = text(&output.stderr);
    assert!(advice.contains("config file") && !advice.contains("detach"), "{advice}");
}

#[test]
#[ignore = "slow"]
fn dead_node_is_reported_once_and_only_jobs_get_advice_on_pausing() {
    let fleet = used_fleet(3);
    assert!(run(&fleet, &["run", "setup", "true"]).status.success());
    let cron = ["cron", "--ttl=2s", "b:job", "* * * * * *", "sleep", "600"];
    let quorumlock = quorumlock(&fleet, &cron).spawn().unwrap();
    let _cron = Held { quorumlock, folder: tempfile::tempdir().unwrap(), pids: Vec::new() };
    eventually("the job", LIMIT, || {
        json(&fleet, &["jobs", "status", "--json"]).0.to_string().contains("running")
    });
    fleet[2].kill();

    for (action, prefix, is_job) in
        [("free", "a:", false), ("revoke", "a:", false), ("revoke", "b:", true)]
    {
        for server in [&fleet[0], &fleet[1]] {
            for number in 0..5 {
                let key = format!("quorumlock:lock:{prefix}{number}");
                server.ok(&["SET", &key, &value_of("pod"), "EX", "5"]);
            }
        }
        let output = run(&fleet, &[action, "-y", "--prefix", prefix]);
        assert!(output.status.success(), "{output:?}");
        let messages = text(&output.stderr);
        assert_eq!(messages.matches(&fleet[2].addr()).count(), 1, "{messages}");
        assert_eq!(messages.contains("jobs pause"), is_job, "{messages}");
    }
}
