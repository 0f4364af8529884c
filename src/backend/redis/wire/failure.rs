//! Classifies the failures of commands and connections.

use crate::{
    backend::redis::protocol::script::of_script,
    types::{ErrorCode, NodeFailure, Remedy, redis_error::is_migration},
};

pub(crate) const CLOSED: &str = "the connection was closed";
/// twemproxy closes the connection when it receives a command that it does not support, such as `INFO`.
pub(crate) const CLOSED_IN_HANDSHAKE: &str = "the connection was closed during the handshake; the address may lead to \
    an unsupported proxy, such as twemproxy, or to a proxy whose server is down";

/// Classifies an error reply. A rejected command may have executed in part.
pub(crate) fn of_error_reply(error: &str) -> NodeFailure {
    let error = of_script(error);
    match ErrorCode::of(error) {
        Some(ErrorCode::NoScript) => NodeFailure::NoScript,
        // The slot has moved to another Cluster node.
        Some(ErrorCode::Moved) => NodeFailure::Disconnected { cause: error.to_owned() },
        _ => NodeFailure::Rejected { message: with_advice(error) },
    }
}

/// Whether an error reply reports a temporary server state instead of refusing the command.
pub(crate) fn is_transient(error: &str) -> bool {
    ErrorCode::of(error).is_some_and(ErrorCode::is_transient)
}

/// Appends the remedy to errors that are caused by the server's configuration.
fn with_advice(error: &str) -> String {
    let set_username =
        format!("; if the server's default user is disabled, {}", Remedy::SetUsername);
    let advice = if ErrorCode::CrossSlot.appears_in(error) {
        r#"; this server requires all keys in one slot: stop all clients, and set key_prefix("{quorumlock}:") in each"#
    } else if error.contains("cluster support disabled") {
        "; the server is not a Cluster node, so remove -cluster from the scheme"
    } else if error.starts_with("ERR unknown command") && error.contains("SENTINEL") {
        "; the server is not a sentinel, or has renamed that command; give the sentinels' port, usually 26379"
    } else if error.starts_with("ERR unknown command") {
        "; the server or a proxy has disabled or renamed that command"
    } else if ErrorCode::of(error) == Some(ErrorCode::NoAuth) {
        &set_username
    } else if is_migration(error) {
        "; locks cannot be acquired or released until the slot migration finishes"
    } else {
        return error.to_owned();
    };
    format!("{}{advice}", error.trim_end_matches('.'))
}

/// Whether the cause of a failure is that the peer closed the connection.
pub(crate) fn is_closed(message: &str) -> bool {
    [CLOSED, "Broken pipe", "Connection reset", "Connection closed", "Canceled"]
        .iter()
        .any(|start| message.starts_with(start))
}

pub(crate) fn unreachable(cause: &str) -> NodeFailure {
    NodeFailure::Unreachable { cause: cause.to_owned() }
}
