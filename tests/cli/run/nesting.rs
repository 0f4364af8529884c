//! A run inside the command of another run.

use crate::*;

/// Runs a Bash script in a new directory, with the binary in `$Q`. Returns its stdout and stderr.
///
/// `await` waits for a condition, and `is_queued` is whether the lock `a` has a waiter.
fn bash(fleet: &Fleet, script: &str) -> (String, String) {
    let functions = r#"
        await() { until "$@"; do sleep 0.05; done; }
        is_queued() { "$Q" who --json a | grep -q '"waiters": [1-9]'; }
        export -f await is_queued
        echo 'identity = "pod"' >pod.toml"#;
    let folder = tempfile::tempdir().unwrap();
    let script = format!("{functions}\n{script}");
    let output = bounded(fleet, &folder, &["bash", "-c", &script]).output().unwrap();
    (text(&output.stdout).to_owned(), text(&output.stderr).to_owned())
}

#[test]
fn run_fails_at_once_while_an_enclosing_run_holds_its_lock() {
    let fleet = used_fleet(1);
    let other_spelling = fleet[0].url() + "/0";
    for runs in [
        r#"run a "$Q" run a"#,
        r#"run a "$Q" run b "$Q" run -s c "$Q" run -w 1h a"#,
        r#"run a "$Q" run -s a"#,
        r#"run -s a "$Q" run a"#,
        r#"run -s a "$Q" run --once-per 1d a"#,
        r#"run --once-per 1d a "$Q" run a"#,
        r#"run a "$Q" lead a"#,
        r#"lead a "$Q" run a"#,
        r#"run --permits 2 a "$Q" run --permits 2 a "$Q" run --permits 2 a"#,
        r#"--config pod.toml run a "$Q" run a"#,
        &format!(r#"run a "$Q" --nodes {other_spelling} run a"#),
    ] {
        let (printed, messages) = bash(&fleet, &format!(r#""$Q" {runs} echo ran; echo $?"#));
        assert_eq!(printed, "75\n", "{runs}: {messages}");
        assert!(messages.contains("nested") && messages.lines().count() == 1, "{runs}: {messages}");
    }
}

#[test]
fn only_a_writer_inside_a_reader_is_advised_to_omit_the_option() {
    let fleet = used_fleet(1);
    for (outer, is_advised) in [("-s", true), ("-x", false)] {
        let (_, messages) = bash(&fleet, &format!(r#""$Q" run {outer} a "$Q" run a true"#));
        assert_eq!(messages.contains("omit -s"), is_advised, "{outer}: {messages}");
    }
}

#[test]
fn nested_run_without_the_variable_warns_of_a_deadlock() {
    let fleet = used_fleet(1);
    for outer in ["-s", "-x"] {
        let script = format!(
            r#""$Q" run {outer} a env -u QUORUMLOCK_ENCLOSING "$Q" run a echo ran 2>messages &
            await grep -q "may deadlock" messages; kill $!; wait; echo warned"#
        );
        let (printed, messages) = bash(&fleet, &script);
        assert_eq!(printed.lines().last(), Some("warned"), "{outer}: {messages}");

        let script =
            format!(r#""$Q" run {outer} a env -u QUORUMLOCK_ENCLOSING "$Q" run -n a true"#);
        let (_, messages) = bash(&fleet, &script);
        assert!(messages.contains("not reentrant"), "{outer}: {messages}");
    }
}

#[test]
fn run_inside_a_scheduled_command_fails_with_its_conflict_status() {
    let script = r#"
        "$Q" cron a '* * * * * *' bash -c '"$Q" run -E 9 a true; echo $? >>statuses' &
        await test -s statuses; kill $!; wait; head -1 statuses"#;
    let (printed, messages) = bash(&used_fleet(1), script);
    assert_eq!(printed, "9\n", "{messages}");
}

#[test]
fn run_enters_if_no_enclosing_run_excludes_it() {
    let fleet = used_fleet(1);
    for runs in [
        r#"run -s a "$Q" run -s a"#,
        r#"run a "$Q" run --permits 1 a"#,
        r#"run --permits 1 a "$Q" run a"#,
        r#"run --permits 2 a "$Q" run --permits 2 a"#,
    ] {
        let (printed, messages) = bash(&fleet, &format!(r#""$Q" {runs} echo ran"#));
        assert_eq!(printed, "ran\n", "{runs}: {messages}");
    }
}

#[test]
fn nested_reader_fails_at_once_behind_a_waiting_writer() {
    let script = r#"
        "$Q" run -s a bash -c 'touch reading; await is_queued; "$Q" run -s a echo read; echo $?' &
        await test -e reading; "$Q" run a echo wrote; wait"#;
    let (printed, messages) = bash(&used_fleet(1), script);
    assert_eq!(printed, "75\nwrote\n", "{messages}");
    assert!(messages.contains("nested in a reader"), "{messages}");
}

#[test]
fn nested_run_waits_for_the_same_name_and_identity_on_other_servers() {
    let (fleet, other) = (used_fleet(1), used_fleet(1));
    let script = format!(
        r#"export QUORUMLOCK_CONFIG=pod.toml other={}
        QUORUMLOCK_NODES=$other "$Q" run a bash -c 'touch held; await is_queued' &
        await test -e held; "$Q" run a "$Q" --nodes $other run a echo ran; wait"#,
        other[0].url()
    );
    let (printed, messages) = bash(&fleet, &script);
    assert_eq!(printed, "ran\n", "{messages}");
}

#[test]
fn daemon_that_outlives_its_run_waits_for_a_holder_with_the_same_identity() {
    let script = r#"
        export QUORUMLOCK_CONFIG=pod.toml
        echo 'touch detached; await test -e held; "$Q" run a echo ran; echo $?; touch done' >daemon
        "$Q" run a bash -c 'setsid -f timeout 40 bash daemon; await test -e detached'
        "$Q" run a bash -c 'touch held; until is_queued || test -e done; do sleep 0.05; done'"#;
    let (printed, messages) = bash(&used_fleet(1), script);
    assert_eq!(printed, "ran\n0\n", "{messages}");
}

#[test]
fn run_enters_once_the_enclosing_run_has_lost_its_lock() {
    // The enclosing run detects the loss only at its next renewal.
    let script = r#"
        "$Q" run --ttl 5m --max-ttl 5m a bash -c '"$Q" free -y a >&2; "$Q" run a echo ran'"#;
    let (printed, messages) = bash(&used_fleet(1), script);
    assert_eq!(printed, "ran\n", "{messages}");
}
