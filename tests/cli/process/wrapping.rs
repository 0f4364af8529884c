//! A command behaves under `quorumlock run` as it does under `flock` and `tini`.

use crate::*;

/// Runs a Bash script in a new directory, with the binary in `$Q`.
fn bash(fleet: &Fleet, script: &str) -> Output {
    let folder = tempfile::tempdir().unwrap();
    bounded(fleet, &folder, &["bash", "-c", script]).output().unwrap()
}

#[test]
fn arguments_after_the_command_name_belong_to_the_command() {
    let fleet = used_fleet(1);
    let script = r#"
        echo 'printf "[%s]" "$@"' >no-shebang; chmod +x no-shebang; PATH=$PATH:$PWD
        for first in -n -h --nodes -- ''; do "$Q" run x ./no-shebang "$first" -w; done
        "$Q" run x -n -- no-shebang 'a $b'
        "$Q" lead x --ttl 5s no-shebang --ttl $'\xff'
        "$Q" run x --typo true; echo $?"#;
    let output = bash(&fleet, script);
    let expected = b"[-n][-w][-h][-w][--nodes][-w][--][-w][][-w][a $b][--ttl][\xff]64\n";
    assert_eq!(output.stdout, expected, "{output:?}");
}

#[test]
fn command_inherits_descriptors_and_ignored_signals() {
    let fleet = used_fleet(1);
    // The last 31 bits are the standard signals.
    let probe = r"bash -c 'cat; cat <&7; ls /proc/self/fd; yes | true; echo $PIPESTATUS
        for set in $(grep -E ^Sig.[gl][nk] /proc/self/status | cut -f2); do echo $((0x$set & 0x7fffffff)); done'";
    for setup in [":", "trap '' HUP INT USR1 TSTP TTOU"] {
        let [bare, wrapped] = ["", r#""$Q" run x"#]
            .map(|wrapper| bash(&fleet, &format!("{setup}; {wrapper} {probe} <<<zero 7<<<seven")));
        assert!(text(&bare.stdout).starts_with("zero\nseven\n"), "{bare:?}");
        assert_eq!(wrapped, bare);
    }
}

#[test]
fn ignored_sigchld_does_not_hide_a_failure() {
    let fleet = used_fleet(1);
    for _ in 0..2 {
        let script = r#"env --ignore-signal=CHLD "$Q" run --once-per 1d x sh -c 'exit 3'"#;
        assert_eq!(bash(&fleet, script).status.code(), Some(3));
    }
}

#[test]
fn descendants_in_other_groups_and_sessions_are_terminated() {
    let fleet = used_fleet(1);
    let script = format!(
        r#"job='trap "" TERM; echo $$ >>pids; exec sleep 60'
        trap 'exit 0' TERM; echo $PPID >watcher
        (setsid sh -c "$job" &)
        timeout 60 sh -c "$job" &
        '{BINARY}' run inner$$ sh -c "$job" &
        wait"#
    );
    for (cause, status) in [("loss", 70), ("signal", 0), ("watcher", 70)] {
        let mut held = Held::start(&fleet, &["--ttl", "4s"], &script, 3);
        let watcher = fs::read_to_string(held.folder.path().join("watcher")).unwrap();
        match cause {
            "loss" => drop(fleet[0].command(&["DEL", "quorumlock:lock:job"])),
            "signal" => signal(held.quorumlock.id(), Signal::TERM),
            _ => signal(watcher.trim().parse().unwrap(), Signal::KILL),
        }
        assert_eq!((held.status(), held.runs()), (status, false), "{cause}");
    }
}

#[test]
fn only_daemons_survive_a_normal_exit() {
    let fleet = used_fleet(1);
    let script = "exec >/dev/null 2>&1; setsid sleep 60 3>&- & echo $! >&3; timeout 60 sleep 60 3>&- & echo $! >&3";
    let output = bash(&fleet, &format!(r#""$Q" run --ttl 4s x sh -c '{script}' 3>&1"#));
    let pids: Vec<u32> = text(&output.stdout).lines().map(|id| id.parse().unwrap()).collect();
    let runs: Vec<bool> = pids.iter().map(|id| is_running(*id)).collect();
    assert_eq!(runs, [true, false]);
    signal(pids[0], Signal::KILL);
    assert_eq!(output.status.code(), Some(70));
    assert!(text(&output.stderr).contains("background"), "{output:?}");
}

#[test]
fn inherited_children_and_orphans_are_reaped() {
    let fleet = used_fleet(1);
    let script = r#"sleep 60 & exec "$Q" run x sh -c '
        orphan=$(sleep 60 >/dev/null & echo $!); kill $0 $orphan
        while [ -e /proc/$0 ] || [ -e /proc/$orphan ]; do sleep 0.01; done' $!"#;
    assert_eq!(bash(&fleet, script).status.code(), Some(0));
}

#[test]
fn max_hold_allows_the_full_time_and_keeps_the_lock_during_termination() {
    let fleet = used_fleet(1);
    assert!(
        run(
            &fleet,
            &["run", "--ttl=60s", "--max-ttl=60s", "--max-hold", "15s", "x", "sleep", "0.3"]
        )
        .status
        .success()
    );
    let script = r#""$Q" run --ttl 60s --max-ttl 60s --max-hold 1 x sh -c '
        check() { "$Q" run -n x true; echo $?; }; trap check TERM; sleep 60 & wait'"#;
    let output = bash(&fleet, script);
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(70), "75\n"));
    assert!(text(&output.stderr).contains("--max-hold"), "{output:?}");
}

#[test]
#[ignore = "slow"]
fn surprising_outcomes_print_one_escaped_line() {
    let fleet = used_fleet(1);
    for (script, expected) in [
        (r#""$Q" run a "$Q" run b "$Q" run -w 3 -E 0 a true"#, "nested"),
        (r#""$Q" run e "$Q" run -n e true"#, "nested"),
        (r#""$Q" run f "$Q" run -w 0.2 f true"#, "nested"),
        (r#""$Q" run --permits 1 g "$Q" run -n --permits 1 g true"#, "all permits"),
        (
            r#""$Q" run --permits 1 i env -u QUORUMLOCK_ENCLOSING "$Q" run -n --permits 1 i true"#,
            "are in use",
        ),
        (r#""$Q" run -s h "$Q" run -n h true"#, "nested"),
        (
            r#"for _ in 1 2; do "$Q" -v run --once-per 1d j true; done 2>&1 | grep skipping >&2"#,
            "already run",
        ),
        (
            r#""$Q" run --ttl 4s k sh -c '"$Q" free -y k >/dev/null 2>&1; exec sleep 30'"#,
            r#"lock "k" was lost"#,
        ),
        (
            r#"for period in 1d 1d 1h; do "$Q" run --once-per $period c true; done"#,
            "longer --once-per",
        ),
        (r#""$Q" run d $'a\n\e[2J'"#, r"a\n\u{1b}[2J"),
    ] {
        let output = bash(&fleet, script);
        let message = text(&output.stderr);
        assert!(message.contains(expected) && message.lines().count() == 1, "{output:?}");
    }
    assert!(text(&run(&fleet, &["run", "-w", "a\nb", "x", "true"]).stderr).contains(r"a\nb"));
}

#[test]
fn linux_signals_are_forwarded() {
    let fleet = used_fleet(1);
    for sent in [Signal::POWER, Signal::IO] {
        let script =
            format!("trap 'exit 7' {}; echo $$ >pids; while :; do sleep 0.05; done", sent.as_raw());
        let mut held = Held::start(&fleet, &[], &script, 1);
        signal(held.quorumlock.id(), sent);
        assert_eq!((held.status(), fleet[0].exists("quorumlock:lock:job")), (7, false));
    }
}

#[test]
fn options_of_flock_work() {
    let fleet = used_fleet(1);
    let script = r#"
        export SHELL=/bin/sh
        "$Q" run -x -n x -c 'echo $QUORUMLOCK_NAME | tr x y'
        "$Q" run --timeout 20 -c '"$Q" run --nonblock -E 9 x true; echo $?' x
        "$Q" run x -c true true; echo $?
        "$Q" run x; echo $?
        "$Q" run -s x echo read"#;
    let output = bash(&fleet, script);
    assert_eq!(text(&output.stdout), "y\n9\n64\n64\nread\n", "{output:?}");
}

#[test]
fn quoted_command_line_gets_advice() {
    let fleet = used_fleet(1);
    let output = run(&fleet, &["run", "job", "echo ran"]);
    assert_eq!(output.status.code(), Some(127), "{output:?}");
    assert!(text(&output.stderr).contains("remove the quotes"), "{output:?}");
}

#[test]
fn first_word_of_the_command_is_not_taken_for_a_missing_name() {
    let fleet = used_fleet(1);
    for action in ["run -n", "run --once-per 1h", "lead"] {
        let output = bash(&fleet, &format!(r#""$Q" {action} $UNSET -- nice echo ran"#));
        assert_eq!((output.status.code(), text(&output.stdout)), (Some(64), ""), "{output:?}");
        assert!(text(&output.stderr).contains("name is missing"), "{output:?}");
    }
    let output = bash(&fleet, r#""$Q" cron $UNSET '* * * * * *' -- nice echo ran"#);
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(64), ""), "{output:?}");

    let valid = r#""$Q" run -- -x echo a; "$Q" run x echo -- b; "$Q" run -c 'echo c' -- x"#;
    assert_eq!(text(&bash(&fleet, valid).stdout), "a\n-- b\nc\n");
}

#[test]
fn binary_for_another_machine_is_not_run_as_a_script() {
    let fleet = used_fleet(1);
    let script = r#"cp /bin/sh other; printf '\377\177' | dd of=other bs=1 seek=18 conv=notrunc
        "$Q" run x ./other"#;
    let output = bash(&fleet, script);
    assert_eq!(output.status.code(), Some(126), "{output:?}");
}
