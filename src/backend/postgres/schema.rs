//! Installs the schema, and checks its version and the client's privileges.

use std::time::Duration;

use super::{
    pool::{Call, Pool, Reply},
    sql::DURABLE,
};
use crate::types::node::NodeFailure;

/// The SQL that creates the schema `quorumlock`, in which the PostgreSQL backend stores its locks.
///
/// The first client installs it automatically. If clients lack the `CREATE` privilege, run it once as a migration, in
/// one transaction, and grant them the privileges in `docs/deployments.md`.
pub const POSTGRES_SCHEMA: &str = include_str!("schema.sql");

const EXISTS: &str =
    "EXISTS (SELECT FROM pg_tables WHERE schemaname = 'quorumlock' AND tablename = 'settings')";
/// The advisory lock that serializes installers.
const INSTALL_LOCK: i64 = i64::from_be_bytes(*b"quorumlk");
const INSTALL_TIMEOUT: Duration = Duration::from_secs(30);
const MISSING_PRIVILEGES: &str = "
    SELECT string_agg(p, ', ') || ' ON quorumlock.' || t
    FROM unnest('{locks,waiters,records,marker,holders}'::text[]) t, unnest('{SELECT,INSERT,UPDATE,DELETE}'::text[]) p
    WHERE (p = 'SELECT' OR t NOT IN ('marker', 'holders') OR (t, p) = ('marker', 'INSERT'))
        AND NOT has_table_privilege('quorumlock.' || t, p) GROUP BY t
    UNION ALL SELECT 'UPDATE (token_floor) ON quorumlock.settings'
    WHERE NOT has_column_privilege('quorumlock.settings', 'token_floor', 'UPDATE')
    UNION ALL SELECT 'EXECUTE ON FUNCTION quorumlock.' || proname FROM pg_proc
    WHERE pronamespace = 'quorumlock'::regnamespace AND NOT has_function_privilege(oid, 'EXECUTE')";

pub(super) async fn is_installed(pool: &Pool) -> Result<bool, NodeFailure> {
    Ok(pool.call(Call::new(format!("SELECT {EXISTS}")).reserved()).await?.word(0) == "t")
}

/// With `was_lost`, the new schema starts in quarantine, because locks from the old one may still be held.
pub(super) async fn install(pool: &Pool, was_lost: bool) -> Result<(), NodeFailure> {
    let sql: String = format!(
        "DO $install$ BEGIN
            PERFORM pg_advisory_xact_lock({INSTALL_LOCK}), {DURABLE};
            IF NOT {EXISTS} THEN
                {POSTGRES_SCHEMA}
                DELETE FROM quorumlock.marker WHERE {was_lost};
            END IF;
        END $install$"
    );
    let advice: &str = "to install the schema, grant CREATE on the database or run quorumlock::POSTGRES_SCHEMA as a migration";
    let call: Call = Call::new(sql).reserved().timeout(INSTALL_TIMEOUT);
    pool.call(call).await.map(drop).map_err(|failure| advise(failure, advice))
}

pub(super) async fn check_version(pool: &Pool) -> Result<(), NodeFailure> {
    let call: Call = Call::new("SELECT max(version) FROM quorumlock.settings").reserved();
    let advice: &str =
        "check the schema quorumlock, and grant the privileges in docs/deployments.md";
    match pool.call(call).await.map_err(|failure| advise(failure, advice))?.word(0) {
        "1" => Ok(()),
        version => Err(NodeFailure::Unfit {
            reason: format!(
                "the schema quorumlock has version {version:?}, but this client supports version 1; upgrade the client"
            ),
        }),
    }
}

pub(super) async fn check_privileges(pool: &Pool) -> Result<(), NodeFailure> {
    let reply: Reply = pool.call(Call::new(MISSING_PRIVILEGES).reserved()).await?;
    let missing: Vec<&str> = reply.rows.iter().filter_map(|row| row.get(0)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(NodeFailure::Unfit {
        reason: format!("the user lacks privileges; grant {}", missing.join("; ")),
    })
}

fn advise(mut failure: NodeFailure, advice: &str) -> NodeFailure {
    if let NodeFailure::Unfit { reason } = &mut failure {
        reason.extend(["; ", advice]);
    }
    failure
}
