//! Classifies the error replies of Redis and Valkey.

/// The code at the start of an error reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorCode {
    /// The slot is migrating, and the keys are not on this server.
    Ask,
    /// A script is blocking the server.
    Busy,
    ClusterDown,
    /// The keys of the command are in different slots.
    CrossSlot,
    /// `ERR`, the code of all errors that have none of their own.
    Generic(GenericError),
    Loading,
    /// A replica has lost the connection to its master.
    MasterDown,
    /// The server cannot save its data, and refuses writes.
    Misconf,
    /// Another Cluster node serves the slot.
    Moved,
    NoAuth,
    /// The ACL denies the command, a key or a channel.
    NoPerm,
    /// The server does not support the requested RESP version.
    NoProto,
    NoScript,
    OutOfMemory,
    /// The server is a replica.
    ReadOnly,
    TryAgain,
    WrongType,
}

/// An error with the code `ERR`, identified by its first words.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GenericError {
    /// The server refused `AUTH`.
    Auth,
    /// A lock script found a token counter that is invalid or exhausted.
    BadCounter,
    MaxClients,
    /// The sentinel monitors no master with this name.
    NoSuchMaster,
    /// A script failed on Redis before 7.0. Its location and the cause follow.
    ScriptFailed,
    /// The command or subcommand does not exist.
    UnknownCommand,
    Other,
}

/// The text with which each error begins. The first match applies.
const PREFIXES: [(&str, ErrorCode); 23] = [
    ("ASK ", ErrorCode::Ask),
    ("BUSY", ErrorCode::Busy),
    ("CLUSTERDOWN", ErrorCode::ClusterDown),
    ("CROSSSLOT", ErrorCode::CrossSlot),
    ("ERR AUTH", ErrorCode::Generic(GenericError::Auth)),
    ("ERR quorumlock:", ErrorCode::Generic(GenericError::BadCounter)),
    ("ERR max number of clients", ErrorCode::Generic(GenericError::MaxClients)),
    ("ERR No such master", ErrorCode::Generic(GenericError::NoSuchMaster)),
    ("ERR Error running script", ErrorCode::Generic(GenericError::ScriptFailed)),
    ("ERR unknown", ErrorCode::Generic(GenericError::UnknownCommand)),
    ("ERR", ErrorCode::Generic(GenericError::Other)),
    ("LOADING", ErrorCode::Loading),
    ("MASTERDOWN", ErrorCode::MasterDown),
    ("MISCONF", ErrorCode::Misconf),
    ("MOVED", ErrorCode::Moved),
    ("NOAUTH", ErrorCode::NoAuth),
    ("NOPERM", ErrorCode::NoPerm),
    ("NOPROTO", ErrorCode::NoProto),
    ("NOSCRIPT", ErrorCode::NoScript),
    ("OOM", ErrorCode::OutOfMemory),
    ("READONLY", ErrorCode::ReadOnly),
    ("TRYAGAIN", ErrorCode::TryAgain),
    ("WRONGTYPE", ErrorCode::WrongType),
];

impl ErrorCode {
    /// Returns the known code with which an error reply begins, even as part of a longer word.
    pub(crate) fn of(error: &str) -> Option<Self> {
        let (_, code) = PREFIXES.iter().find(|(prefix, _)| error.starts_with(prefix))?;
        Some(*code)
    }

    /// Whether this code occurs anywhere in a message that may wrap the server's reply.
    pub(crate) fn appears_in(self, message: &str) -> bool {
        PREFIXES.iter().any(|(prefix, code)| *code == self && message.contains(prefix))
    }

    /// Whether the code reports a temporary server state instead of refusing the command.
    pub(crate) fn is_transient(self) -> bool {
        matches!(
            self,
            Self::Busy
                | Self::Loading
                | Self::MasterDown
                | Self::ClusterDown
                | Self::TryAgain
                | Self::Misconf
                | Self::OutOfMemory
                | Self::Generic(GenericError::MaxClients)
        )
    }
}

/// Whether an error reply means that the slot is migrating and a key of the command is absent from this server.
pub(crate) fn is_migration(error: &str) -> bool {
    ErrorCode::of(error) == Some(ErrorCode::Ask) || error.starts_with("TRYAGAIN Multiple keys")
}

/// Whether an error reply means that the ACL denies access to a key of the command.
pub(crate) fn is_forbidden_key(error: &str) -> bool {
    error.starts_with("NOPERM No permissions to access a key")
        // The wording before Redis 7.2.
        || error.starts_with("NOPERM this user has no permissions to access one of the keys")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_prefix_hides_a_later_one() {
        for (prefix, code) in PREFIXES {
            assert_eq!(ErrorCode::of(prefix), Some(code));
        }
    }

    #[test]
    fn replies_are_classified_by_their_start() {
        for (reply, code) in [
            ("MOVED 3999 127.0.0.1:6381", Some(ErrorCode::Moved)),
            ("READONLY You can't write against a read only replica.", Some(ErrorCode::ReadOnly)),
            ("ERR unknown command 'SCAN'", Some(ErrorCode::Generic(GenericError::UnknownCommand))),
            ("ERR syntax error", Some(ErrorCode::Generic(GenericError::Other))),
            ("LOADING: try later", Some(ErrorCode::Loading)),
            ("ASKING", None),
            ("noperm", None),
            ("", None),
        ] {
            assert_eq!(ErrorCode::of(reply), code, "{reply}");
        }
    }

    #[test]
    fn wrapped_code_is_only_found_by_a_search() {
        let message = "server error: NOPERM No permissions to access a key";
        assert_eq!(ErrorCode::of(message), None);
        assert!(ErrorCode::NoPerm.appears_in(message));
        assert!(!ErrorCode::NoAuth.appears_in(message));
    }
}
