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
    let fleet = Fleet::start(1);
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
    let fleet = Fleet::start(1);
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
