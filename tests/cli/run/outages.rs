//! `quorumlock run` after a server restart and during a stall.

use std::{fs, io::Read, process::Stdio, thread};

use crate::{support::Proxy, *};

const MODES: [&[&str]; 3] = [&[], &["--once-per", "1h"], &["--permits", "2"]];

/// One server that has restarted with its data, and will be quarantined for `ttl`.
fn restarted(ttl: &str) -> Fleet {
    let fleet = used_fleet(1);
    assert!(run(&fleet, &["run", "--max-ttl", ttl, "setup", "true"]).status.success());
    fleet[0].command(&["SAVE"]);
    fleet[0].kill();
    fleet[0].restart();
    fleet
}

fn echo(fleet: &Fleet, options: &[&str], mode: &[&str]) -> Command {
    quorumlock(fleet, &[&["run"], options, mode, &["job", "echo", "ran"]].concat())
}

#[test]
#[ignore = "slow"]
fn run_without_waiting_outlasts_the_quarantine() {
    thread::scope(|scope| {
        for mode in MODES {
            scope.spawn(move || {
                let fleet = restarted("5s");
                let output = echo(&fleet, &["-n", "--max-ttl", "5s"], mode).output().unwrap();
                assert_eq!(text(&output.stdout), "ran\n", "{mode:?}: {output:?}");
            });
        }
    });
}

#[test]
fn wait_option_bounds_the_quarantine() {
    let fleet = restarted("60s");
    for (wait, mode) in ["0", "300ms"].into_iter().flat_map(|wait| MODES.map(|mode| (wait, mode))) {
        let output = echo(&fleet, &["-w", wait], mode).output().unwrap();
        assert_eq!(output.status.code(), Some(69), "{mode:?}: {output:?}");
        assert!(text(&output.stderr).contains("quarantine"), "{mode:?}: {output:?}");
    }
}

#[test]
fn signal_interrupts_the_wait_for_a_quarantine() {
    let fleet = restarted("60s");
    for mode in MODES {
        let before = fleet[0].calls("get");
        let mut child = echo(&fleet, &["-n"], mode).spawn().unwrap();
        // Each inspection reads three keys.
        eventually("the wait to begin", LIMIT, || fleet[0].calls("get") > before + 12);
        signal(child.id(), Signal::TERM);
        eventually("the run to end", LIMIT, || child.try_wait().unwrap().is_some());
        assert_eq!(child.wait().unwrap().code(), Some(143), "{mode:?}");
    }
}

#[test]
#[ignore = "slow"]
fn command_survives_a_stall_of_a_third_of_the_ttl() {
    let fleet = used_fleet(1);
    let script = "echo $$ >pids; until [ -e done ]; do sleep 0.1; done";
    let mut held = Held::start(&fleet, &[], script, 1);
    let left = || fleet[0].pttl("quorumlock:lock:job");
    eventually("a renewal to be almost due", LIMIT, || left() < 7_700);
    fleet[0].freeze();
    thread::sleep(Duration::from_millis(3_300));
    fleet[0].thaw();
    eventually("a renewal", LIMIT, || left() > 9_000);
    eventually("the first deadline to pass", LIMIT, || left() < 8_000);
    fs::write(held.folder.path().join("done"), "").unwrap();
    assert_eq!(held.status(), 0);
}

#[test]
#[ignore = "slow"]
fn zero_wait_still_allows_the_handshake_with_a_distant_server() {
    let fleet = used_fleet(1);
    assert!(run(&fleet, &["run", "setup", "true"]).status.success());
    let proxy = Proxy::start(fleet[0].port());
    proxy.delay(Duration::from_millis(130));
    let output = echo(&fleet, &["-w", "0", "--nodes", &proxy.url()], &[]).output().unwrap();
    assert_eq!(text(&output.stdout), "ran\n", "{output:?}");
}

#[test]
#[ignore = "slow"]
fn lead_and_wait_outlast_an_outage_but_not_a_wrong_password() {
    let fleet = used_fleet(1);
    fleet[0].kill();
    let mut children = [&["lead", "a", "true"][..], &["run", "-w", "60", "b", "true"]]
        .map(|args| quorumlock(&fleet, args).stderr(Stdio::piped()).spawn().unwrap());
    for child in &mut children {
        // The first message follows the first connect timeout.
        child.stderr.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    }
    fleet[0].restart();
    for child in children {
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let url = format!("redis://no:wrong@127.0.0.1:{}", fleet[0].port());
    assert_eq!(run(&fleet, &["lead", "--nodes", &url, "a", "true"]).status.code(), Some(69));
}

#[test]
#[ignore = "slow"]
fn waiting_run_reports_a_server_that_refuses_writes() {
    let fleet = used_fleet(1);
    // Redis 6 exempts scripts from `min-replicas-to-write`.
    if !fleet[0].is_at_least(7) {
        return;
    }
    assert!(run(&fleet, &["run", "setup", "true"]).status.success());
    fleet[0].ok(&["CONFIG", "SET", "min-replicas-to-write", "1"]);

    let folder = tempfile::tempdir().unwrap();
    let runs = [("plain", MODES[0]), ("once", MODES[1])].map(|(name, mode)| {
        let log = folder.path().join(name);
        let stderr = fs::File::create(&log).unwrap();
        (echo(&fleet, &["-w", "60s"], mode).stderr(stderr).spawn().unwrap(), log)
    });
    for (_, log) in &runs {
        eventually("the message", LIMIT, || {
            let stderr = fs::read_to_string(log).unwrap();
            stderr.contains(r#"still waiting for "job""#) && stderr.contains("replicas")
        });
    }

    fleet[0].ok(&["CONFIG", "SET", "min-replicas-to-write", "0"]);
    for (mut child, _) in runs {
        assert!(child.wait().unwrap().success());
    }
}

#[test]
#[ignore = "slow"]
fn waiting_run_reports_a_denied_key_once_after_a_silent_quarantine() {
    let fleet = used_fleet(1);
    fleet[0].ok(&["ACL", "SETUSER", "default", "resetkeys", "~quorumlock:[^l]*"]);

    let folder = tempfile::tempdir().unwrap();
    let runs = [0, 1, 2].map(|mode| {
        let log = folder.path().join(mode.to_string());
        let stderr = fs::File::create(&log).unwrap();
        (
            echo(&fleet, &["-w", "60s", "--existing-fleet"], MODES[mode])
                .stderr(stderr)
                .spawn()
                .unwrap(),
            log,
        )
    });
    for (_, log) in &runs {
        eventually("the message", 2 * LIMIT, || {
            fs::read_to_string(log).unwrap().contains("NOPERM")
        });
    }

    fleet[0].ok(&["ACL", "SETUSER", "default", "allkeys"]);
    for (mut child, log) in runs {
        assert!(child.wait().unwrap().success());
        assert_eq!(fs::read_to_string(log).unwrap().lines().count(), 1);
    }
}

#[test]
#[ignore = "slow"]
fn waiting_run_reports_swapped_node_names() {
    let fleet = Fleet::start(3);
    let folder = tempfile::tempdir().unwrap();
    let start = |name: &str, servers: [usize; 3]| {
        let [a, b, c] = servers.map(|index| fleet[index].url());
        let config = folder.path().join(format!("{name}.toml"));
        fs::write(
            &config,
            format!("new_fleet = true\n[named_nodes]\na = '{a}'\nb = '{b}'\nc = '{c}'"),
        )
        .unwrap();
        let mut command = echo(&fleet, &["-w", "60s"], &[]);
        command.env("QUORUMLOCK_NODES", "").env("QUORUMLOCK_CONFIG", config);
        command.stderr(fs::File::create(folder.path().join(name)).unwrap()).spawn().unwrap()
    };
    assert!(start("setup", [0, 1, 2]).wait().unwrap().success());

    let mut mistaken = start("mistaken", [1, 0, 2]);
    eventually("the message", 2 * LIMIT, || {
        fs::read_to_string(folder.path().join("mistaken")).unwrap().contains("named_nodes")
    });
    mistaken.kill().unwrap();
    mistaken.wait().unwrap();
}
