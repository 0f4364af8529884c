//! `quorumlock run` on a single server that has just started.

use std::process::{Command, Output};

use crate::{BINARY, support::Server, text};

fn run(host: &str, server: &Server, options: &[&str]) -> Output {
    let mut command = Command::new(BINARY);
    command.env("QUORUMLOCK_NODES", format!("redis://{host}:{}", server.port()));
    command.args(["-v", "run"]).args(options).args(["job", "true"]).output().unwrap()
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
fn run_waits_for_a_young_server_within_its_limit() {
    // This resolves to 127.0.0.1, but the client takes it for a host name.
    const REMOTE: &str = "127.1";
    let server = Server::start();
    let limited = run(REMOTE, &server, &["-w", "1"]);
    assert_eq!(limited.status.code(), Some(69), "{limited:?}");
    assert!(text(&limited.stderr).contains("up to 15 s; if you set -w, raise"), "{limited:?}");
    let patient = run(REMOTE, &server, &["-n"]);
    assert!(patient.status.success(), "{patient:?}");
    assert!(server.info("server")["uptime_in_seconds"].parse::<u64>().unwrap() >= 10);
}

#[test]
fn young_server_on_loopback_is_not_awaited() {
    for host in ["127.0.0.1", "localhost"] {
        let output = run(host, &Server::start(), &[]);
        assert!(output.status.success(), "{output:?}");
        assert!(!text(&output.stderr).contains("just started"), "{output:?}");
    }
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "slow"]
fn first_start_names_the_missing_node_and_a_wait_that_works() {
    for host in ["127.1", "127.0.0.1"] {
        let servers = [Server::start(), Server::start(), Server::start()];
        servers[2].kill();
        let nodes = servers.each_ref().map(|server| format!("{host}:{}", server.port()));
        let run = |wait: &str| {
            let mut command = Command::new(BINARY);
            command.env("QUORUMLOCK_NODES", nodes.join(","));
            command.args(["run", "--ttl", "5", "-w", wait, "job", "true"]).output().unwrap()
        };

        let limited = run("2");
        assert!(text(&limited.stderr).contains(&nodes[2]), "{limited:?}");
        let patient = run("15");
        assert!(patient.status.success(), "{patient:?}");
    }
}
