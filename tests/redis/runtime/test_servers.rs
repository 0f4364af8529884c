//! The servers of a killed test must not stay on the machine.

use std::{env, thread, time::Duration};

use crate::support::{
    Server, Twin, holds_within,
    process::{dies_with_us, process_state},
    twin::say,
};

const WITH_SERVER: &str = "QUORUMLOCK_TEST_WITH_SERVER";
const STOP_LIMIT: Duration = Duration::from_secs(5);

/// Not a test: the process that the next test kills.
#[test]
fn process_with_a_server() {
    if env::var_os(WITH_SERVER).is_some() {
        let server = Server::start();
        say(&server.pid().to_string());
        thread::sleep(STOP_LIMIT);
    }
}

#[test]
fn server_ends_with_a_test_process_that_is_killed() {
    // Requires support for the parent-death signal.
    if dies_with_us() {
        let twin =
            Twin::start("runtime::test_servers::process_with_a_server", (WITH_SERVER, "yes"));
        let pid = twin.says("", STOP_LIMIT * 4).parse().expect("the id of a process");
        drop(twin);
        assert!(holds_within(STOP_LIMIT, || matches!(process_state(pid), None | Some('Z'))));
    }
}
