//! The clients' role, and the migration that installs the schema.

use quorumlock::{POSTGRES_SCHEMA, conformance::chaos::Setting};

use super::server::Postgres;

/// Privileges and connection limits do not apply to the superuser.
pub(super) const USER: &str = "app";

/// Returns the schema with the privileges that the manual lists.
pub(super) fn migration() -> String {
    format!(
        "{POSTGRES_SCHEMA};
        GRANT USAGE ON SCHEMA quorumlock TO {USER};
        GRANT SELECT ON ALL TABLES IN SCHEMA quorumlock TO {USER};
        GRANT INSERT, UPDATE, DELETE ON quorumlock.locks, quorumlock.waiters, quorumlock.records TO {USER};
        GRANT INSERT ON quorumlock.marker TO {USER};
        GRANT UPDATE (token_floor) ON quorumlock.settings TO {USER};"
    )
}

/// Creates the role. Returns whether it also installed the schema, which some settings require.
pub(super) fn prepare(server: &Postgres, setting: Setting, prefers_migration: bool) -> bool {
    let adjustment = match setting {
        Setting::TrustDurability => "UPDATE quorumlock.settings SET trust_durability = true",
        _ => "",
    };
    let is_migrated = prefers_migration || !adjustment.is_empty();
    let installation = if is_migrated {
        migration()
    } else {
        format!("GRANT CREATE ON DATABASE postgres TO {USER};")
    };
    server.load(&format!("CREATE USER {USER}; {installation} {adjustment}"));
    is_migrated
}
