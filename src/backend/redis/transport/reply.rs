//! Converts fred's replies and errors into operation outcomes.

use std::time::Duration;

use fred::{
    error::{Error, ErrorKind},
    types::Value,
};

use crate::{
    backend::redis::protocol::{
        HandedOver, Operation,
        script::{self, Response},
    },
    types::{
        Answer, Credentials, ErrorCode, GenericError, NodeFailure, Outcome, OwnerId,
        record::superseded, redis_error::is_migration,
    },
};

pub(super) const CLOSED: &str = "the connection was closed";
/// twemproxy closes the connection when it receives a command that it does not support, such as `INFO`.
pub(super) const CLOSED_IN_HANDSHAKE: &str = "the connection was closed during the handshake; the address may lead to \
    an unsupported proxy, such as twemproxy, or to a proxy whose server is down";
const MISSING_PASSWORD: &str =
    "the server requires a password (NOAUTH); add it to the URL, as in redis://:password@host";

/// Decodes a reply, and verifies that it belongs to this operation.
///
/// RESP has no request IDs, so replies are matched by order alone. A mismatched reply could count
/// as another owner's vote, so the first mismatch closes the connection.
pub(crate) fn decode(value: &Value, requested: &Operation) -> Outcome {
    let reply = value.as_str();
    let reply = reply.as_deref();

    match requested {
        Operation::Ping { nonce } => expect_reply(reply, &nonce.to_string()),
        Operation::Exists { keys } => decode_exists(reply, keys.len()),
        Operation::UpdateRecord { .. } if reply == Some("stale") => Err(superseded()),
        Operation::Remember { .. }
        | Operation::UpdateRecord { .. }
        | Operation::CopyRecord { .. } => expect_reply(reply, "OK"),
        Operation::Acquire { owner, .. }
        | Operation::Raise { owner, .. }
        | Operation::Refill { owner, .. }
        | Operation::Extend { owner, .. }
        | Operation::Detach { owner, .. }
        | Operation::Resume { owner, .. }
        | Operation::Undo { owner, .. }
        | Operation::Release { owner, .. } => {
            // The client's identity follows the owner ID.
            decode_response(reply, requested, |to| to.starts_with(owner.text().as_str()))
        }
    }
}

fn expect_reply(reply: Option<&str>, expected: &str) -> Outcome {
    if reply == Some(expected) { Ok(Answer::Done) } else { Err(mismatched_reply()) }
}

/// Decodes the reply of `exists.lua`. The first key becomes the lowest bit.
fn decode_exists(reply: Option<&str>, key_count: usize) -> Outcome {
    let digits = reply.and_then(|reply| reply.strip_prefix('?')).ok_or_else(mismatched_reply)?;
    if digits.len() != key_count {
        return Err(mismatched_reply());
    }

    let bits = digits.bytes().rev().fold(0, |bits, digit| bits << 1 | u64::from(digit == b'1'));
    Ok(Answer::Present(bits))
}

/// Converts a key's value to text. Other lock libraries store random bytes, and escaping keeps their
/// owners distinct.
pub(super) fn escaped_text(value: &[u8]) -> String {
    String::from_utf8(value.to_vec()).unwrap_or_else(|_| value.escape_ascii().to_string())
}

/// Parses a hand-off notification published by `queue.lua`.
pub(crate) fn handed_over(text: &str) -> Option<HandedOver> {
    let mut words = text.split(' ');
    let owner = OwnerId::parse(words.next()?)?;
    let number = words.next()?.parse().ok()?;
    // The wait is negative if the server's clock stepped back. Treat that as zero.
    let waited: i64 = words.next()?.parse().ok()?;
    let waited = Duration::from_micros(u64::try_from(waited).unwrap_or(0));
    let token = words.next()?.parse().ok()?;

    if words.next().is_some() {
        return None;
    }
    Some(HandedOver { owner, number, waited, token: script::token(token) })
}

/// Decodes a script's response, and checks its recipient with `is_ours`.
fn decode_response(
    reply: Option<&str>,
    requested: &Operation,
    is_ours: impl Fn(&str) -> bool,
) -> Outcome {
    let response = reply.and_then(Response::read).filter(|response| is_ours(response.to));
    let response = response.ok_or_else(mismatched_reply)?;

    match response.code {
        script::FAILED => {
            Err(NodeFailure::Rejected { message: of_script(response.more).to_owned() })
        }
        script::NOT_ADMITTED => Err(not_admitted()),
        _ if !response.more.is_empty() => Err(mismatched_reply()),
        _ => response.answer(requested).ok_or_else(mismatched_reply),
    }
}

/// Decodes the reply to batch `number`. One mismatched line puts the whole batch in doubt.
pub(crate) fn decode_batch(
    reply: Option<&str>,
    number: u64,
    requested: &[Operation],
) -> Result<Vec<Outcome>, NodeFailure> {
    let mut lines = reply.ok_or_else(mismatched_reply)?.split('\n');
    if lines.next() != Some(&*number.to_string()) {
        return Err(mismatched_reply());
    }

    let outcomes: Vec<Outcome> = requested
        .iter()
        .map(|requested| decode_response(lines.next(), requested, str::is_empty))
        .collect();
    let is_complete = lines.next().is_none() && !outcomes.contains(&Err(mismatched_reply()));
    if is_complete { Ok(outcomes) } else { Err(mismatched_reply()) }
}

/// Returns the outcome of a batch with one operation.
pub(crate) fn only_outcome(outcomes: Result<Vec<Outcome>, NodeFailure>) -> Outcome {
    outcomes?.pop().ok_or_else(mismatched_reply)?
}

/// Classifies a failed call. If in doubt, assumes that the operation may have executed.
pub(crate) fn failed_call(error: &Error, timeout: Duration) -> NodeFailure {
    let details = of_script(error.details());
    match ErrorCode::of(details) {
        Some(ErrorCode::NoScript) => return NodeFailure::NoScript,
        // The slot has moved to another Cluster node.
        Some(ErrorCode::Moved) => return NodeFailure::Disconnected { cause: details.to_owned() },
        _ => {}
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the variants depend on fred features")]
    match error.kind() {
        ErrorKind::Timeout => NodeFailure::Timeout { after: timeout },
        ErrorKind::IO | ErrorKind::Canceled | ErrorKind::Protocol | ErrorKind::Parse => {
            NodeFailure::Disconnected { cause: io_message(details) }
        }
        // Usually an error reply. fred's remaining errors leave the outcome equally uncertain.
        _ => NodeFailure::Rejected { message: with_advice(details) },
    }
}

/// Whether an error reply reports a temporary server state instead of refusing the command.
pub(crate) fn is_transient(error: &str) -> bool {
    ErrorCode::of(error).is_some_and(ErrorCode::is_transient)
}

/// Strips the script location that Redis before 7.0 prepends to a command's error.
fn of_script(error: &str) -> &str {
    let has_location = ErrorCode::of(error) == Some(ErrorCode::Generic(GenericError::ScriptFailed))
        || error.starts_with("@user_script");
    if !has_location {
        return error;
    }

    // A refused write, such as `-READONLY` or `-OOM`, has the location twice and keeps its `-`.
    let Some((_, rest)) = error.rsplit_once("user_script:") else { return error };
    let Some((_line, cause)) = rest.split_once(": ") else { return error };
    cause.trim_start_matches('-')
}

/// Appends the remedy to errors that are caused by the server's configuration.
fn with_advice(error: &str) -> String {
    let advice = if ErrorCode::CrossSlot.appears_in(error) {
        r#"; this server requires all keys in one slot: set key_prefix("{quorumlock}:") in every client"#
    } else if is_migration(error) {
        "; locks cannot be acquired or released until the slot migration finishes"
    } else {
        ""
    };
    format!("{error}{advice}")
}

/// Classifies a failed connection attempt: *unfit* if the configuration must change, and
/// *unreachable* if a retry may succeed.
///
/// `sent` holds the credentials, so that a password that the server echoes can be removed.
pub(super) fn not_connected(
    error: &Error,
    uses_tls: bool,
    sent: Option<&Credentials>,
) -> NodeFailure {
    let details = error.details();
    let is_permanent = ErrorCode::Generic(GenericError::Auth).appears_in(details)
        || ErrorCode::NoPerm.appears_in(details)
        || details.contains("DB index");

    #[expect(clippy::wildcard_enum_match_arm, reason = "the variants depend on fred features")]
    match error.kind() {
        ErrorKind::Timeout => timed_out(uses_tls),
        ErrorKind::IO if !uses_tls && details.contains("ConnectionReset") => unreachable(&format!(
            "{CLOSED_IN_HANDSHAKE}; if the server expects TLS on this port, use rediss://"
        )),
        ErrorKind::IO | ErrorKind::Canceled if is_closed(&io_message(details)) => {
            unreachable(CLOSED_IN_HANDSHAKE)
        }
        ErrorKind::IO => unreachable(&io_message(details)),
        // fred reports this when the connection closes during `AUTH`.
        ErrorKind::Protocol if details == "Expected string." => unreachable(CLOSED_IN_HANDSHAKE),
        ErrorKind::Protocol | ErrorKind::Parse => {
            unfit("not a Redis or Valkey server: its reply is not valid RESP".to_owned())
        }
        _ if sent.is_none() && ErrorCode::of(details) == Some(ErrorCode::NoAuth) => {
            unfit(MISSING_PASSWORD.to_owned())
        }
        ErrorKind::Auth | ErrorKind::Config | ErrorKind::Url => {
            unfit(without_password(details, sent))
        }
        _ if is_permanent => unfit(without_password(details, sent)),
        _ => unreachable(&without_password(details, sent)),
    }
}

/// Whether a result of [`io_message`] means that the peer closed the connection.
pub(super) fn is_closed(message: &str) -> bool {
    [CLOSED, "Broken pipe", "Connection reset", "Connection closed", "Canceled"]
        .iter()
        .any(|start| message.starts_with(start))
}

/// The failure of a connection attempt that timed out. A plaintext server does not reply to a TLS
/// handshake.
pub(super) fn timed_out(uses_tls: bool) -> NodeFailure {
    let hint = if uses_tls { "; perhaps the server does not speak TLS on this port" } else { "" };
    unreachable(&format!("the connection attempt timed out{hint}"))
}

/// Reduces a reply that may echo the credentials to a known, harmless part.
fn without_password(reply: &str, sent: Option<&Credentials>) -> String {
    const HARMLESS: [&str; 7] = [
        "WRONGPASS invalid username-password pair",
        "WRONGPASS",
        "NOAUTH",
        "no permissions to run the 'select' command",
        "ERR DB index is out of range",
        "ERR max number of clients",
        "ERR unknown command",
    ];

    let may_echo =
        sent.is_some_and(|sent| sent.appears_in(reply) || reply.contains("args beginning"));
    if !may_echo {
        return reply.to_owned();
    }

    let known = HARMLESS.into_iter().find(|part| reply.contains(part));
    let shown = known.unwrap_or("the reply is omitted because it may contain the credentials");
    format!("the server rejected the handshake: {shown}")
}

/// Turns fred's `Debug` dump of an I/O error into a message.
pub(super) fn io_message(details: &str) -> String {
    const TLS_ERRORS: [(&str, &str); 7] = [
        ("UnknownIssuer", "the server's certificate has an unknown issuer; configure its CA"),
        ("NotValidForName", "the server's certificate is not valid for this host name"),
        ("InvalidCertificate(Expired", "the server's certificate has expired"),
        ("CertificateRequired", "the server requires a client certificate"),
        ("UnknownCA", "the server does not trust the client certificate"),
        ("InvalidContentType", "the server does not speak TLS on this port"),
        ("close_notify", CLOSED),
    ];
    if let Some((_, message)) = TLS_ERRORS.iter().find(|(name, _)| details.contains(name)) {
        return (*message).to_owned();
    }

    // The message is the last field of the dump.
    let field = details.split_once("message: ").or_else(|| details.split_once("error: "));
    match field.and_then(|(_, rest)| rest.strip_suffix(" }")) {
        Some(message) => message.trim_matches('"').to_owned(),
        None => details.to_owned(),
    }
}

pub(super) fn mismatched_reply() -> NodeFailure {
    NodeFailure::Disconnected { cause: "a reply did not match its request".to_owned() }
}

fn not_admitted() -> NodeFailure {
    NodeFailure::NotAdmitted { why: "its marker is missing or has changed".to_owned() }
}

fn unfit(reason: String) -> NodeFailure {
    NodeFailure::Unfit { reason }
}

pub(super) fn unreachable(cause: &str) -> NodeFailure {
    NodeFailure::Unreachable { cause: cause.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Key, OwnerId};

    #[test]
    fn echoed_password_is_omitted() {
        let sent = Credentials::password("hunter2");
        assert!(!without_password("ERR bad token hunt...", Some(&sent)).contains("hunt"));
        assert_eq!(without_password("DENIED", Some(&sent)), "DENIED");
    }

    #[test]
    fn only_valid_hand_off_notifications_parse() {
        let owner = OwnerId::random();
        let read = |rest: &str| handed_over(&format!("{owner}{rest}"));
        let notification = |waited, token| {
            let waited = Duration::from_micros(waited);
            Some(HandedOver { owner, number: 3, waited, token })
        };
        assert_eq!(read(" 3 1234567 0"), notification(1_234_567, None));
        assert_eq!(
            read(" 3 -5 404800000000001"),
            notification(0, script::token(404_800_000_000_001))
        );
        for nonsense in ["", " 3", " 3 5", " 3 5 x", " x 5 0", " -1 5 0", " 3 5 0 more"] {
            assert_eq!(read(nonsense), None, "{nonsense}");
        }
    }

    #[test]
    fn script_errors_parse_across_server_versions() {
        let wrong_type = "WRONGTYPE Operation against a key: x";
        for index in
            ["", "@user_script:12: ", "ERR Error running script (call to f_0a): @user_script:7: "]
        {
            assert_eq!(of_script(&format!("{index}{wrong_type}")), wrong_type);
        }
        let newer = "WRONGTYPE Operation script: 0a, on @user_script:7.";
        assert_eq!(of_script(newer), newer);
    }

    #[test]
    fn mismatched_line_fails_the_whole_batch() {
        let extend = |owner| Operation::Extend { key: Key::new("k"), owner, ttl_ms: 1 };
        let requested = [OwnerId::random(), OwnerId::random()].map(extend);
        let decode = |reply: &str| decode_batch(Some(reply), 7, &requested);
        let response = decode("7\n1 0 \n5 0  ERR not now: 1 2");
        let failed = NodeFailure::Rejected { message: "ERR not now: 1 2".to_owned() };
        assert_eq!(response, Ok(vec![Ok(Answer::Done), Err(failed)]));
        let mismatched_reply = Err(mismatched_reply());
        let to_owner = format!("7\n1 0 \n1 0 {}", OwnerId::random());
        for reply in [
            "8\n1 0 \n1 0 ",
            "1 0 \n1 0 ",
            "7\n1 0 ",
            "7\n1 0 \n1 0 \n1 0 ",
            "7\n1 0  more\n1 0 ",
            "7\n1 0 \nx",
            "7\n\n1 0 ",
            "07\n1 0 \n1 0 ",
            &*to_owner,
            "7",
            "",
        ] {
            assert_eq!(decode(reply), mismatched_reply, "{reply}");
        }
        assert_eq!(decode_batch(None, 7, &requested), mismatched_reply);
    }
}
