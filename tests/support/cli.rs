//! Starts the CLI.

use std::process::Command;

/// Returns a command that runs the CLI on these nodes, and ignores the machine's config files.
///
/// This is a macro because Cargo only gives the binary's path to the test targets.
#[macro_export]
macro_rules! cli {
    ($nodes:expr) => {
        $crate::cli::command(env!("CARGO_BIN_EXE_quorumlock"), &$nodes)
    };
}

pub fn command(binary: &str, nodes: &str) -> Command {
    let mut command = Command::new(binary);
    command.env("QUORUMLOCK_CONFIG", "/dev/null").env("QUORUMLOCK_NODES", nodes);
    command
}
