//! Checks the server, and keeps the state row current: it starts the quarantine after a restart or failover.

use std::time::{Duration, SystemTime};

use sqlx::{Executor, MySqlConnection};

use super::{
    error::{DUPLICATE_KEY, NO_SUCH_TABLE, SYNTAX, is_collision, number},
    lead,
    role::Role,
    route::Route,
    sql, text,
};
use crate::{
    backend::store::{
        error::{Result, StoreError},
        profile::Health,
        row::{Lead, ttl_ms, unsigned},
    },
    types::DEFAULT_TTL,
};

/// A longer recorded TTL is reported, because it is the outage after each restart.
const LONG_TTL: Duration = Duration::from_secs(60);

/// The columns of [`sql::STATE`].
type StateRow = (i64, i64, i64, Option<u64>, i64, i64, i64);

/// The state row, after any update.
pub(super) struct State {
    pub(super) was_updated: bool,
    /// The rest of the quarantine.
    pub(super) quarantine: Duration,
    longest_ttl: Duration,
}

impl State {
    pub(super) fn warning(&self) -> Option<String> {
        (self.longest_ttl > LONG_TTL).then(|| {
            format!(
                "a client has recorded a TTL of {:?}, so a restart or failover pauses new locks for that long; \
                 if no client uses it any more, run `quorumlock fleet admit` during that pause",
                self.longest_ttl
            )
        })
    }
}

/// Returns the server's health, or the reason why it must not be written to.
pub(super) async fn check_server(
    connection: &mut MySqlConnection,
    role: &Role,
) -> sqlx::Result<Result<Health>> {
    let (is_primary, is_mariadb, now_ms, version, autocommits, logs_statements, is_durable) =
        text::fetch_one::<(_, _, _, Vec<u8>, i64, i64, i64)>(connection, sql::SERVER).await?;
    let unchecked = match role.check_row(connection, (is_primary, is_mariadb)).await? {
        Ok(warning) => warning,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let not_durable =
        "a crash can lose job records; set innodb_flush_log_at_trx_commit = 1 and sync_binlog = 1";
    let warnings = [unchecked, (is_durable == 0).then_some(not_durable)];
    Ok(if autocommits == 0 {
        Err(StoreError::rejected("the pool disables autocommit; use MySqlStore::open"))
    } else if logs_statements != 0 {
        Err(StoreError::rejected(
            "locks would break statement-based replication; set binlog_format to ROW or MIXED",
        ))
    } else {
        Ok(Health {
            version: Some(String::from_utf8_lossy(&version).into_owned()),
            time: SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(unsigned(now_ms))),
            warnings: warnings.into_iter().flatten().map(str::to_owned).collect(),
        })
    })
}

pub(super) fn missing() -> StoreError {
    StoreError::unwritable(
        "the tables are missing or empty, as during a restore; a client creates them again within 15 s",
    )
}

/// Returns the result of [`sql::CREATED`].
pub(super) async fn created(connection: &mut MySqlConnection) -> sqlx::Result<i64> {
    text::fetch_one(connection, sql::CREATED).await.map(|(created,)| created)
}

/// Checks the privileges. Returns when the tables were [`created`], or `None` if one is missing.
pub(super) async fn check_tables(connection: &mut MySqlConnection) -> sqlx::Result<Option<i64>> {
    let all = format!("{}; {}", sql::PRIVILEGE_CHECKS.join("; "), sql::CREATED);
    match text::fetch_one(connection, &all).await {
        // The first error skips the other checks, and a proxy may allow only single statements.
        Err(error) if matches!(number(&error), Some(NO_SUCH_TABLE | SYNTAX)) => {}
        row => return row.map(|(created,)| Some(created)),
    }
    let mut has_tables = true;
    for check in sql::PRIVILEGE_CHECKS {
        match connection.execute(check).await {
            Err(error) if number(&error) == Some(NO_SUCH_TABLE) => has_tables = false,
            result => result.map(drop)?,
        }
    }
    if has_tables { created(connection).await.map(Some) } else { Ok(None) }
}

/// Returns whether abandoned writes wait on the server. Each further one would leave a connection there.
pub(super) async fn is_stalled(connection: &mut MySqlConnection) -> sqlx::Result<bool> {
    match text::fetch_one::<(i64,)>(connection, sql::STALLED).await.map(|(count,)| count) {
        // Locks must keep working where the process list is unavailable.
        Err(sqlx::Error::Database(_)) => Ok(false),
        count => Ok(count? > 0),
    }
}

/// What [`synchronize`] may change.
#[derive(Clone, Copy, Default)]
pub(super) struct Update {
    /// The TTL to record. Without one, nothing is changed.
    pub(super) ttl: Option<Duration>,
    /// When the tables were created, if that was read.
    pub(super) created: Option<i64>,
    /// Whether a missing row may be created, and if so, whether it was lost together with any locks.
    pub(super) creates_as_lost: Option<bool>,
}

/// Makes the state row current, and returns it. Returns `None` if it is missing.
///
/// `route` is needed unless the connection is new.
pub(super) async fn synchronize(
    connection: &mut MySqlConnection,
    mut route: Option<&Route>,
    Update { ttl, created, creates_as_lost }: Update,
) -> sqlx::Result<Result<Option<State>>> {
    let (ms, mut state) = (ttl_ms(ttl.unwrap_or_default().max(DEFAULT_TTL)), None);
    let record_ttl = || sqlx::query(sql::RECORD_TTL).bind(ms).bind(ms).bind(ms).bind(ms);
    let read = sql::STATE.replace('?', &ms.to_string());
    // Each statement is needed at most once, unless other clients interfere.
    for step in 0..8 {
        let row = text::fetch_optional::<StateRow>(connection, &read).await?;
        if let Some(route) = route.take_if(|_| matches!(row, Some((0, ..)))) {
            if route.has_left(connection).await? {
                let cause = "new connections reach another server, so the client is reconnecting";
                return Ok(Err(StoreError::unwritable(cause)));
            }
        }
        let mut elapsed = Duration::ZERO;
        if let Some((1, _, _, Some(generation), _, longest_ms, left_ms)) = row {
            if let Some(lead) =
                Lead::new(&generation.to_string(), longest_ms.saturating_sub(left_ms))
            {
                elapsed = lead::age(connection, &lead, ttl.is_some()).await?;
            }
        }
        state = row.map(|(.., longest_ms, left_ms)| State {
            was_updated: step > 0,
            quarantine: Duration::from_millis(unsigned(left_ms.min(longest_ms.saturating_add(1))))
                .saturating_sub(elapsed),
            longest_ttl: Duration::from_millis(unsigned(longest_ms)),
        });
        let is_open = state.as_ref().is_some_and(|state| state.quarantine.is_zero());
        let is_restored =
            row.zip(created).is_some_and(|((.., known, _, _), created)| known != created);
        if let Some(state) = state.as_mut().filter(|_| is_restored) {
            state.quarantine = state.longest_ttl;
        }
        let update = match (row, created, creates_as_lost) {
            _ if ttl.is_none() => break,
            (None, Some(created), Some(is_lost)) => {
                sqlx::query(sql::CREATE_STATE).bind(created).bind(is_lost)
            }
            (_, Some(created), _) if is_restored => {
                sqlx::query(sql::NOTE_RESTORE).bind(created).bind(created)
            }
            // The quarantine needs the longer of the old and the new TTL.
            (Some((.., longest_ms, _)), ..) if longest_ms < ms => record_ttl(),
            (Some((0, ..)), ..) => sqlx::query(sql::ADOPT),
            (Some((_, _, 0, ..)), ..) => record_ttl(),
            (Some((_, 1, ..)), ..) => sqlx::query(sql::ADVANCE),
            (Some((_, _, _, Some(generation), ..)), ..) if is_open => {
                sqlx::query(sql::SETTLE).bind(generation)
            }
            _ => break,
        };
        match update.execute(&mut *connection).await {
            // Another client was first.
            Err(error) if number(&error) == Some(DUPLICATE_KEY) || is_collision(&error) => {}
            result => result.map(drop)?,
        }
    }
    Ok(Ok(state))
}
