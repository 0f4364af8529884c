//! Classifies SQLite's errors by their effect.

use sqlx::{Error, error::DatabaseError};

use crate::backend::store::error::{Result, StoreError};

// The primary result codes.
const SQLITE_ERROR: u32 = 1;
const SQLITE_PERM: u32 = 3;
const SQLITE_BUSY: u32 = 5;
const SQLITE_LOCKED: u32 = 6;
const SQLITE_READONLY: u32 = 8;
const SQLITE_CORRUPT: u32 = 11;
const SQLITE_FULL: u32 = 13;
const SQLITE_CANTOPEN: u32 = 14;
const SQLITE_CONSTRAINT: u32 = 19;
const SQLITE_NOTADB: u32 = 26;

/// The failures after which a statement has had no effect.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cause {
    /// The file or the table has yet to be created.
    Missing,
    Busy,
    Full,
    Denied,
    Constraint,
    Unusable,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "sqlx has many variants")]
pub(super) fn cause(error: &Error) -> Option<Cause> {
    let error = match error {
        Error::RowNotFound => return Some(Cause::Missing),
        Error::Io(_) => return Some(Cause::Denied),
        Error::Configuration(_) => return Some(Cause::Unusable),
        Error::InvalidSavePointStatement => return Some(Cause::Busy),
        error => error.as_database_error()?,
    };

    // The lowest byte of an extended result code is the primary one.
    match error.code()?.parse::<u32>().ok()? & 0xff {
        SQLITE_ERROR if error.message().contains("no such table") => Some(Cause::Missing),
        SQLITE_ERROR if error.message().contains("within a transaction") => Some(Cause::Busy),
        SQLITE_BUSY | SQLITE_LOCKED => Some(Cause::Busy),
        SQLITE_FULL => Some(Cause::Full),
        SQLITE_PERM | SQLITE_READONLY | SQLITE_CANTOPEN => Some(Cause::Denied),
        SQLITE_CONSTRAINT => Some(Cause::Constraint),
        SQLITE_ERROR | SQLITE_CORRUPT | SQLITE_NOTADB => Some(Cause::Unusable),
        _ => None,
    }
}

/// Whether a write failed with `SQLITE_READONLY_DBMOVED`, because its file was deleted or replaced.
pub(super) fn is_moved(error: &Error) -> bool {
    error.as_database_error().and_then(DatabaseError::code).is_some_and(|code| code == "1032")
}

pub(super) fn has<T>(result: &sqlx::Result<T>, expected: Cause) -> bool {
    result.as_ref().err().and_then(cause) == Some(expected)
}

pub(super) fn classify<T>(result: sqlx::Result<T>) -> Result<T> {
    result.map_err(|error| of_statement(&error))
}

pub(super) fn of_statement(error: &Error) -> StoreError {
    let text = match error.as_database_error() {
        Some(error) => error.message().to_owned(),
        None => error.to_string(),
    };
    match cause(error) {
        Some(Cause::Missing) => StoreError::unwritable("the file or its table is missing"),
        Some(Cause::Busy) => StoreError::unwritable(
            "another connection keeps the database locked; look for an open transaction, a stopped process or many writers on a slow disk",
        ),
        Some(Cause::Full) => StoreError::unwritable(text),
        Some(Cause::Denied) => StoreError::rejected(format!(
            "{text}; the directory must exist, and both it and the file must be writable"
        )),
        Some(Cause::Constraint | Cause::Unusable) => StoreError::rejected(text),
        None => StoreError::unavailable(text),
    }
}
