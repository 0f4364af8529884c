//! Options, identifiers and errors that all backends share.

pub(crate) mod urls;
pub(crate) mod credentials;
#[cfg(feature = "rustls")]
pub(crate) mod tls;
#[cfg(feature = "cron")]
pub(crate) mod duration;
pub(crate) mod majority;
pub(crate) mod validity;
pub(crate) mod raw_key_error;
pub(crate) mod layout_error;
pub(crate) mod options;
pub(crate) mod resource;
pub(crate) mod identity;
pub(crate) mod owner_id;
pub(crate) mod fencing_token;
pub(crate) mod redis_error;
pub(crate) mod remedy;
pub(crate) mod explanation;
pub(crate) mod node;
pub(crate) mod report;
pub(crate) mod config_error;
pub(crate) mod error;
pub(crate) mod retention;
pub(crate) mod skew;
pub(crate) mod holder;
pub(crate) mod diagnosis;
pub(crate) mod record;
pub(crate) mod ticket;
pub(crate) mod error_debug;

// The items that many modules use.
pub(crate) use self::{
    config_error::ConfigError,
    credentials::{Credentials, CredentialsCallback},
    diagnosis::Diagnosis,
    error::{AcquireError, ConnectError, ExtendError, FailedAttempt, ReleaseError},
    fencing_token::FencingToken,
    holder::{Holder, REVOKED},
    layout_error::LayoutError,
    majority::{blocking, quorum},
    node::{Answer, NodeFailure, NodeName, Outcome},
    options::{DEFAULT_TTL, Defaults, LockOptions, LockParams, OptionsError, millis},
    owner_id::OwnerId,
    raw_key_error::RawKeyError,
    record::Record,
    redis_error::{ErrorCode, GenericError},
    remedy::Remedy,
    report::{Drained, NodeOutcome, NodeReport, NodeReports, RecordCopying},
    resource::{Key, Resource, check_name},
    retention::Retention,
    ticket::{DETACHED, DetachError, Origin, ResumeError, Ticket, TicketId},
    urls::redacted,
    validity::ClockDrift,
};
