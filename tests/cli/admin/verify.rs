//! `quorumlock verify`.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
};

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    LIMIT, quorumlock, run, signal, start_fleet,
    support::{Fleet, Server, acl::user_url, eventually},
    text, used_fleet,
};

fn start(fleet: &Fleet) -> Child {
    crate::support::process::stop_ignoring(Signal::INT);
    let mut command = quorumlock(fleet, &["verify", "--json", "--duration", "1m"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn finish(verify: Child) -> (Option<i32>, Value) {
    signal(verify.id(), Signal::INT);
    let output = verify.wait_with_output().unwrap();
    (output.status.code(), text(&output.stdout).parse().unwrap())
}

fn wait_for_grants(server: &Server) {
    // A fenced grant sets the lock, the max and the counter.
    let before = server.calls("set");
    eventually("some grants", LIMIT, || server.calls("set") > before.saturating_add(60));
}

fn locks(server: &Server) -> Vec<String> {
    server.keys().into_iter().filter(|key| key.starts_with("quorumlock:lock:")).collect()
}

#[test]
#[ignore = "slow"]
fn verify_passes_while_a_minority_fails() {
    let fleet = used_fleet(3);
    let verify = start(&fleet);
    wait_for_grants(&fleet[0]);
    fleet[2].kill();
    wait_for_grants(&fleet[0]);
    let (status, report) = finish(verify);
    assert_eq!((status, &report["result"]), (Some(0), &"passed".into()), "{report}");
    assert!(report["latency_ms"]["p99"].as_f64() > Some(0.0), "{report}");
    assert_eq!(locks(&fleet[0]), [""; 0]);
    assert_eq!(run(&fleet, &["verify", "--duration", "2d"]).status.code(), Some(64));
}

#[test]
fn verify_fails_if_a_clock_jump_allows_two_holders() {
    let fleet = Fleet::with_clocks(1);
    start_fleet(&fleet[0].url());
    let mut verify = start(&fleet);
    wait_for_grants(&fleet[0]);
    // The holder may notice first, so the jump is repeated after each progress line.
    for line in BufReader::new(verify.stderr.take().unwrap()).lines() {
        if line.unwrap().contains("two clients hold") {
            break;
        }
        fleet[0].jump(20_000);
    }
    let (status, report) = finish(verify);
    assert_eq!(status, Some(1), "{report}");
    assert!(report["overlaps"].as_u64() > Some(0), "{report}");
}

fn start_all(command: &mut Command) -> Child {
    command.args(["--all", "--json", "--duration", "2m"]);
    command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
}

/// Checks that the text is one `svg` element, in which each tag is closed in order.
fn assert_well_formed(svg: &str) {
    let mut open = Vec::new();
    for part in svg.strip_prefix('<').unwrap().split('<') {
        let (tag, _) = part.split_once('>').unwrap();
        assert_eq!(tag.matches('"').count() % 2, 0, "{tag}");
        if let Some(name) = tag.strip_prefix('/') {
            assert_eq!(open.pop(), Some(name));
        } else if !tag.ends_with('/') {
            open.extend(tag.split(' ').next());
        }
    }
    assert!(open.is_empty() && svg.starts_with("<svg ") && svg.ends_with("</svg>\n"), "{svg}");
}

#[test]
#[ignore = "slow"]
fn verify_all_passes_and_cleans_up_without_scan() {
    let (fleet, folder) = (used_fleet(1), tempfile::tempdir().unwrap());
    let (url, config) = (user_url(&fleet[0], "locks", &[]), folder.path().join("config.toml"));
    // On a busy machine, the default timeout could end the test in an outage.
    fs::write(&config, "node_timeout = 2").unwrap();
    let mut command = quorumlock(&fleet, &["verify", "--ttl", "5s"]);
    let verify = start_all(command.env("QUORUMLOCK_NODES", url).env("QUORUMLOCK_CONFIG", config));
    let has_key = |kind: &str, name: &str| {
        fleet[0].keys().iter().any(|key| key.contains(kind) && key.contains(name))
    };
    for (kind, name) in [(":done:", ":once-"), (":done:", "@occurrence:"), (":lock:", ":ticket")] {
        eventually("the workload's keys", LIMIT * 3, || has_key(kind, name));
    }
    let (status, report) = finish(verify);
    assert_eq!((status, &report["result"]), (Some(0), &"passed".into()), "{report}");
    assert!(!has_key(":lock:", "") && !has_key(":done:", ""), "{:?}", fleet[0].keys());
    assert_eq!(text(&run(&fleet, &["jobs"]).stdout), "");
}

#[test]
#[ignore = "slow"]
fn verify_all_fails_and_plots_if_a_lock_key_is_deleted() {
    let (fleet, folder) = (used_fleet(1), tempfile::tempdir().unwrap());
    let plot = folder.path().join("plot.svg");
    let verify = start_all(quorumlock(&fleet, &["verify", "--plot"]).arg(&plot));
    // A holder may end before its successor starts, so one deletion is not enough.
    for _ in 0..6 {
        eventually("a holder", LIMIT, || {
            let mut held = locks(&fleet[0]);
            held.retain(|key| key.ends_with(":held"));
            for key in &held {
                fleet[0].command(&["DEL", key]);
            }
            !held.is_empty()
        });
    }
    let (status, report) = finish(verify);
    assert_eq!((status, &report["result"]), (Some(1), &"failed".into()), "{report}");
    let violation = &report["violations"][0];
    assert_eq!(violation["rule"], "Exclusion", "{report}");
    assert!(violation["excerpt"].to_string().contains("Granted"), "{report}");
    let svg = fs::read_to_string(plot).unwrap();
    assert_well_formed(&svg);
    assert!(svg.contains(">Exclusion<") && svg.contains(">held<"), "{svg}");
}

#[test]
fn verify_all_refuses_invalid_options_before_it_locks() {
    let (fleet, folder) = (used_fleet(1), tempfile::tempdir().unwrap());
    let [plot, unwritable] = ["a.svg", "missing/a.svg"].map(|name| folder.path().join(name));
    for (args, message) in [
        (&["--plot", plot.to_str().unwrap()][..], "--all"),
        (&["--all", "--plot", unwritable.to_str().unwrap()], "cannot write the plot"),
        (&["--all", "--duration", "2h"], "at most 1h"),
    ] {
        let refused = run(&fleet, &[&["verify"], args].concat());
        assert_eq!(refused.status.code(), Some(64), "{refused:?}");
        assert!(text(&refused.stderr).contains(message), "{refused:?}");
    }
    assert!(!fleet[0].keys().iter().any(|key| key.contains("verify")));
}
