//! Converts fred's errors into failures.

use fred::error::{Error, ErrorKind};

use crate::{
    backend::{
        certificate_advice::{CA_AS_SERVER, OLD_VERSION},
        redis::{
            safety::admission::Refusal,
            wire::failure::{CLOSED, CLOSED_IN_HANDSHAKE, is_closed, of_error_reply, unreachable},
        },
    },
    types::{Credentials, ErrorCode, GenericError, NodeFailure, Remedy},
};

const PROTECTED_MODE: &str = "the server is in protected mode, and accepts only local clients; give its \
    default user a password with requirepass, and add credentials to the URL";
const SOCKET_PERMISSION: &str = "for a Unix socket, give this user access to it and its directory, as with \
    the server's unixsocketperm and group";
const WHITESPACE: &str = "the password starts or ends with whitespace, which is not trimmed";

/// Classifies a failed call. If in doubt, assumes that the operation may have executed.
pub(crate) fn failed_call(error: &Error) -> NodeFailure {
    use ErrorKind::{Canceled, IO, Parse, Protocol, Timeout};

    // Any other error is usually a reply. fred's remaining ones leave the outcome equally uncertain.
    let failure = of_error_reply(error.details());
    let is_broken = matches!(error.kind(), IO | Canceled | Protocol | Parse | Timeout);
    if is_broken && matches!(failure, NodeFailure::Rejected { .. }) {
        return NodeFailure::Disconnected { cause: io_message(error.details()) };
    }
    failure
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

    // This leaves the node unreachable, so that a quorum of other nodes still connects.
    if details.contains("in protected mode") {
        return unreachable(PROTECTED_MODE);
    }
    if details.contains("SELECT is not allowed in cluster mode") {
        return unfit(format!(
            "{}; remove the database, because a Cluster has only 0",
            Refusal::Cluster
        ));
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the variants depend on fred features")]
    match error.kind() {
        ErrorKind::Timeout => timed_out(uses_tls),
        ErrorKind::IO if !uses_tls && details.contains("ConnectionReset") => unreachable(&format!(
            "{CLOSED_IN_HANDSHAKE}; if the server expects TLS on this port, write rediss for \
             redis in the scheme, as in rediss://, rediss-cluster:// or rediss-sentinel://"
        )),
        ErrorKind::IO | ErrorKind::Canceled if is_closed(&io_message(details)) => {
            unreachable(CLOSED_IN_HANDSHAKE)
        }
        ErrorKind::IO if details.contains("PermissionDenied") => {
            unreachable(&format!("{}; {SOCKET_PERMISSION}", io_message(details)))
        }
        ErrorKind::IO => unreachable(&io_message(details)),
        // fred reports this when the connection closes during `AUTH`.
        ErrorKind::Protocol if details == "Expected string." => unreachable(CLOSED_IN_HANDSHAKE),
        ErrorKind::Protocol | ErrorKind::Parse => {
            unfit("not a Redis or Valkey server: its reply is not valid RESP".to_owned())
        }
        _ if sent.is_none() && ErrorCode::of(details) == Some(ErrorCode::NoAuth) => {
            unfit(format!("the server requires a password (NOAUTH); {}", Remedy::SetPassword))
        }
        ErrorKind::Auth | ErrorKind::Config | ErrorKind::Url => rejected_handshake(details, sent),
        _ if is_permanent => rejected_handshake(details, sent),
        _ => unreachable(&without_password(details, sent)),
    }
}

fn rejected_handshake(reply: &str, sent: Option<&Credentials>) -> NodeFailure {
    let reason = without_password(reply, sent);
    let advice = match sent.filter(|_| reply.contains("WRONGPASS")) {
        Some(sent) if sent.password.trim() != sent.password => WHITESPACE.to_owned(),
        Some(sent) if sent.username.is_none() => {
            format!("unless you use the default user, {}", Remedy::SetUsername)
        }
        Some(_) | None => return unfit(reason),
    };
    unfit(format!("{}; {advice}", reason.trim_end_matches('.')))
}

/// The failure of a connection attempt that timed out. A plaintext server does not reply to a TLS
/// handshake.
pub(crate) fn timed_out(uses_tls: bool) -> NodeFailure {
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
        OLD_VERSION,
        CA_AS_SERVER,
        ("NotValidForName", "the server's certificate is not valid for this host name"),
        ("InvalidCertificate(Expired", "the server's certificate has expired"),
        ("UnknownCA", "the server does not trust the client certificate"),
        ("InvalidContentType", "the server does not speak TLS on this port"),
        ("close_notify", CLOSED),
    ];
    if let Some((_, message)) = TLS_ERRORS.iter().find(|(name, _)| details.contains(name)) {
        return (*message).to_owned();
    }
    if details.contains("UnknownIssuer") {
        return format!(
            "the server's certificate has an unknown issuer; set its CA with {}",
            Remedy::CaOption
        );
    }
    if details.contains("CertificateRequired") {
        return format!(
            "the server requires a client certificate; set {}",
            Remedy::ClientCertificateOption
        );
    }

    // The message is the last field of the dump.
    let field = details.split_once("message: ").or_else(|| details.split_once("error: "));
    match field.and_then(|(_, rest)| rest.strip_suffix(" }")) {
        Some(message) => message.trim_matches('"').to_owned(),
        None => details.to_owned(),
    }
}

fn unfit(reason: String) -> NodeFailure {
    NodeFailure::Unfit { reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echoed_password_is_omitted() {
        let sent = Credentials::password("hunter2");
        assert!(!without_password("ERR bad token hunt...", Some(&sent)).contains("hunt"));
        assert_eq!(without_password("DENIED", Some(&sent)), "DENIED");
    }

    #[cfg(unix)]
    #[test]
    fn denied_socket_names_the_remedy() {
        let denied = std::io::Error::from_raw_os_error(13);
        let failure = not_connected(&denied.into(), false, None);
        assert!(failure.to_string().contains("unixsocketperm"), "{failure}");
        assert!(failure.needs_setting());
    }

    #[test]
    fn protected_mode_is_recognized_on_redis_and_valkey() {
        for start in ["DENIED Redis is running", "DENIED Running"] {
            let error =
                Error::new(ErrorKind::Unknown, format!("{start} in protected mode because"));
            assert!(not_connected(&error, false, None).to_string().contains("default user"));
        }
    }

    #[test]
    fn unusable_certificate_names_the_remedy() {
        for name in ["UnsupportedCertVersion", "CaUsedAsEndEntity"] {
            let dump = format!(
                "Custom {{ kind: InvalidData, error: InvalidCertificate(Other(OtherError({name}))) }}"
            );
            assert!(io_message(&dump).contains("reissue it"), "{name}");
        }
    }
}
