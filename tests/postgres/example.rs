//! Runs `examples/fenced_postgres.rs`, which asserts its own outcome.

use std::env;

use crate::support::{postgres::Postgres, process::mortal_command};

#[path = "../../examples/fenced_postgres.rs"]
#[allow(dead_code, reason = "the examples share their support module")]
mod program;

const CHILD_VARIABLE: &str = "QUORUMLOCK_TEST_EXAMPLE";

/// The example reads its environment, so this test runs itself again as a child process.
#[test]
#[ignore = "slow"]
fn paused_transfer_is_rejected() {
    if env::var_os(CHILD_VARIABLE).is_some() {
        return program::main().unwrap();
    }

    let server = Postgres::start();
    let mut command = mortal_command(env::current_exe().unwrap());
    command.args(["--exact", "example::paused_transfer_is_rejected", "--ignored"]);
    let output =
        command.env(CHILD_VARIABLE, "1").env("DATABASE_URL", server.url()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(server.sql("SELECT balance FROM example_accounts WHERE name = 'alice'"), "30");
}
