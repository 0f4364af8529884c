//! Classifies MySQL's errors by their effect.

use std::{io::ErrorKind, time::Duration};

use sqlx::{Error, mysql::MySqlDatabaseError};

use super::login;
use crate::backend::{
    certificate_advice::{OLD_VERSION, advise_ca},
    store::error::{Congested, StoreError},
};

pub(super) const DUPLICATE_KEY: u16 = 1062;
pub(super) const SYNTAX: u16 = 1064;
pub(super) const NO_SUCH_TABLE: u16 = 1146;
const NO_DATABASE: u16 = 1046;
const TABLE_FULL: u16 = 1114;
const LOCK_WAIT_TIMEOUT: u16 = 1205;
const TOO_MANY_STATEMENTS: u16 = 1461;
const TRANSACTION_IN_PROGRESS: u16 = 1568;

/// Whether the statement was rolled back in favour of another one: in a deadlock, a Galera conflict, or
/// under MariaDB's `innodb_snapshot_isolation`.
pub(super) fn is_collision(error: &Error) -> bool {
    matches!(number(error), Some(1020 | 1213))
}

fn is_read_only(error: &Error) -> bool {
    matches!(number(error), Some(1015 | 1036 | 1290 | 1792 | 1836 | 1874))
}

/// Whether the session has ended, or the server is a replica or has left its cluster. The address may
/// lead to the primary by now, but only on a new connection.
pub(super) fn needs_new_connection(error: &Error) -> bool {
    // Galera reports 1047 outside the primary component. With a single primary, Group Replication
    // reports 3101 for a commit that the group did not confirm.
    is_read_only(error) || matches!(number(error), Some(1047 | 1053 | 1927 | 3101 | 4031))
}

/// Whether access to the database, a table or a column is denied.
pub(super) fn is_denied(error: &Error) -> bool {
    matches!(number(error), Some(1044 | 1142 | 1143))
}

/// Whether the server does not know the statement, or the account lacks a privilege for it.
pub(super) fn is_unsupported_or_denied(error: &Error) -> bool {
    matches!(number(error), Some(SYNTAX | 1142 | 1227 | 1235))
}

/// Whether a batch has had no effect, and its writes may succeed unbatched. Servers before MySQL 8.0
/// and MariaDB 10.6 do not know its syntax.
pub(super) fn is_batch_refused(error: &Error) -> bool {
    is_collision(error)
        || is_unsupported_or_denied(error)
        || matches!(number(error), Some(LOCK_WAIT_TIMEOUT | TOO_MANY_STATEMENTS))
        || lacks_temporary_table(error)
        || is_prevented_by_a_setting(error)
}

/// MariaDB's `max_session_mem_used` and MySQL's `subquery_to_derived` can each rule out only batches.
/// A read-only server shares the first code, and also refuses the unbatched writes. Under
/// `ONLY_FULL_GROUP_BY`, older MariaDB releases mistake a window function for an aggregate (MDEV-17785).
fn is_prevented_by_a_setting(error: &Error) -> bool {
    matches!(number(error), Some(1290 | 3973 | 1140))
}

/// MariaDB creates a temporary table on disk for each batch.
fn lacks_temporary_table(error: &Error) -> bool {
    matches!(number(error), Some(1 | 1004 | 1005 | TABLE_FULL))
}

/// The only reason for which this store limits requests.
pub(super) fn congested() -> StoreError {
    StoreError::throttled(Congested, Duration::ZERO)
}

/// Copies the failure of a batch for one of its calls.
pub(super) fn copy(failure: &StoreError) -> StoreError {
    let cause = failure.to_string();
    match failure {
        StoreError::Unavailable(_) => StoreError::unavailable(cause),
        StoreError::Rejected(_) => StoreError::rejected(cause),
        StoreError::Unwritable(_) => StoreError::unwritable(cause),
        StoreError::Quarantined(left) => StoreError::Quarantined(*left),
        StoreError::Throttled(..) => congested(),
    }
}

pub(super) fn number(error: &Error) -> Option<u16> {
    Some(error.as_database_error()?.try_downcast_ref::<MySqlDatabaseError>()?.number())
}

/// Classifies a failed statement: *rejected* if the configuration must change, *unwritable* if the
/// server refuses writes for now, and otherwise *unavailable*.
pub(super) fn of_statement(error: Error) -> StoreError {
    let message = error.as_database_error().map_or_default(sqlx::error::DatabaseError::message);
    match number(&error) {
        Some(_) if is_denied(&error) => StoreError::rejected(format!(
            "{message}; grant SELECT, INSERT, UPDATE and DELETE on quorumlock_entries and quorumlock_state, \
             and either grant CREATE, or run the output of `quorumlock schema` (MySqlStore::SCHEMA) as a migration"
        )),
        Some(NO_DATABASE) => {
            StoreError::rejected("no database is selected; add one, as in mysql://host/app")
        }
        // Authentication, an unknown database, or a server or table that does not fit the statements.
        Some(
            1045 | 1049 | 1054 | 1064 | 1071 | 1130 | 1176 | 1193 | 1251 | 1298 | 1305 | 1524
            | 1698 | 1709 | 1820 | 1862 | 3118 | 3159 | 3955 | 4150 | 4151,
        ) => StoreError::rejected(message),
        Some(LOCK_WAIT_TIMEOUT) => StoreError::unwritable(
            "another session, such as a backup without --single-transaction, keeps the tables locked",
        ),
        Some(TRANSACTION_IN_PROGRESS) => StoreError::unwritable(
            "the application has returned a connection to the pool in an open transaction",
        ),
        // The next probe creates a missing table.
        Some(TABLE_FULL | NO_SUCH_TABLE) => StoreError::unwritable(message),
        Some(_) if is_read_only(&error) || is_collision(&error) => StoreError::unwritable(message),
        Some(_) | None => StoreError::unavailable(error),
    }
}

pub(super) fn of_connection(error: Error) -> StoreError {
    if let Error::Io(cause) = &error
        && let Some(cause) = cause.get_ref()
        && cause.is::<Congested>()
    {
        return congested();
    }

    // rustls reports a rejected certificate as invalid data.
    let is_final = matches!(&error, Error::Tls(_) | Error::Configuration(_))
        || matches!(&error, Error::Io(cause) if cause.kind() == ErrorKind::InvalidData);
    let is_final = is_final || error.to_string().contains("authentication plugin");
    // The server's certificate is rejected during I/O, and the client's before that.
    if matches!(&error, Error::Tls(_)) && error.to_string().contains(OLD_VERSION.0) {
        StoreError::rejected(
            "the certificate in ssl-cert is X.509 version 1; reissue it as version 3",
        )
    } else if error.to_string().contains(login::RSA_IS_DISABLED) {
        StoreError::rejected(format!(
            "the server has not cached this login, as after a restart, and needs the password encrypted; {}",
            login::REMEDY
        ))
    } else if is_final {
        StoreError::rejected(advise_ca(error.to_string(), "ssl-ca in the URL"))
    } else {
        of_statement(error)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn congestion_of_a_batch_reaches_its_calls() {
        assert!(copy(&of_connection(Error::Io(std::io::Error::other(Congested)))).is_congested());
    }

    #[test]
    fn login_without_rsa_names_both_remedies() {
        let cause = "RSA auth backend disabled; enable feature `mysql-rsa` or use TLS.";
        let error = of_connection(Error::Configuration(cause.into()));
        assert_matches!(&error, StoreError::Rejected(_));
        assert!(error.to_string().contains(login::REMEDY), "{error}");
    }
}
