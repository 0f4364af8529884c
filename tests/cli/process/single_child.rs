//! `--single-child`: a command that stops its own child processes.

use crate::*;

/// A server that stops once the file `finish` exists. Its worker records each signal, and ends with the first.
const SERVER: &str = r#"
    sh -c 'trap "echo TERM >worker; exit" TERM; echo $$ >>pids; while :; do sleep 0.05; done' &
    trap 'echo >draining; until [ -e finish ]; do sleep 0.05; done; exit 0' TERM
    echo $$ >>pids
    wait"#;

fn has_file(held: &Held, name: &str) -> bool {
    held.folder.path().join(name).exists()
}

fn start_server(fleet: &Fleet, action: &[&str]) -> Held {
    let folder = tempfile::tempdir().unwrap();
    let args = [action, &["--", "sh", "-c", SERVER]].concat();
    let quorumlock = quorumlock(fleet, &args).current_dir(folder.path()).spawn().unwrap();
    eventually("the server to run", LIMIT, || read_pids(folder.path()).len() == 2);
    Held { quorumlock, pids: read_pids(folder.path()), folder }
}

#[test]
fn descendants_receive_sigterm_only_after_the_command_has_exited() {
    let fleet = used_fleet(1);
    for action in [&["run", "a"][..], &["lead", "b"], &["cron", "c", "* * * * * *"]] {
        let mut held = start_server(
            &fleet,
            &[action, &["--single-child", "--ttl=1m", "--max-ttl=1m"]].concat(),
        );
        signal(held.quorumlock.id(), Signal::TERM);
        eventually("the server to drain", LIMIT, || has_file(&held, "draining"));
        // The worker has had several turns by the time that another command has run.
        assert!(run(&fleet, &["run", "other", "sleep", "0.2"]).status.success());
        assert!(!has_file(&held, "worker"), "{action:?}");

        fs::write(held.folder.path().join("finish"), "").unwrap();
        // Without the forwarded signal, the worker would run for a quarter of the TTL.
        eventually("the worker's signal", Duration::from_secs(12), || has_file(&held, "worker"));
        held.status();
        assert!(!held.runs(), "{action:?}");
    }
}

#[test]
fn descendants_receive_sigterm_at_once_by_default() {
    let fleet = used_fleet(1);
    let held = start_server(&fleet, &["lead", "a"]);
    signal(held.quorumlock.id(), Signal::TERM);
    eventually("the worker's signal", LIMIT, || has_file(&held, "worker"));
}

#[test]
fn lost_lock_still_terminates_the_descendants() {
    let fleet = used_fleet(1);
    let mut held = start_server(&fleet, &["run", "a", "--single-child"]);
    fleet[0].command(&["DEL", "quorumlock:lock:a"]);
    eventually("the worker's signal", LIMIT, || has_file(&held, "worker"));
    fs::write(held.folder.path().join("finish"), "").unwrap();
    assert_eq!(held.status(), 70);
}

#[test]
fn reload_is_not_repeated_for_the_descendants_after_a_normal_exit() {
    let fleet = used_fleet(1);
    let script = r#"
        trap 'sh -c "sleep 0.3; echo >finished" & exit 0' HUP
        echo $$ >>pids
        while :; do sleep 0.05; done"#;
    let mut held = Held::start(&fleet, &["--single-child", "--ttl=1m", "--max-ttl=1m"], script, 1);
    signal(held.quorumlock.id(), Signal::HUP);
    assert_eq!(held.status(), 0);
    assert!(has_file(&held, "finished"));
}

#[test]
fn descendants_receive_the_signal_that_stopped_the_command_but_no_earlier_reload() {
    let fleet = used_fleet(1);
    // Background jobs of a shell ignore SIGQUIT unless it is reset.
    let script = r#"
        trap 'echo >reloaded' HUP
        trap 'exit 0' TERM QUIT
        env --default-signal sh -c '
            trap "echo >terminated; exit" TERM
            trap "echo >quit; exit" QUIT
            echo $$ >>pids
            while :; do sleep 0.05; done' &
        echo $$ >>pids
        while :; do sleep 0.05; done"#;
    for (stop, file) in [(Signal::TERM, "terminated"), (Signal::QUIT, "quit")] {
        let mut held =
            Held::start(&fleet, &["--single-child", "--ttl=1m", "--max-ttl=1m"], script, 2);
        signal(held.quorumlock.id(), Signal::HUP);
        eventually("the reload", LIMIT, || has_file(&held, "reloaded"));
        signal(held.quorumlock.id(), stop);
        held.status();
        assert!(has_file(&held, file), "{stop:?}");
    }
}
