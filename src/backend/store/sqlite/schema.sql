CREATE TABLE IF NOT EXISTS quorumlock_entries (
    version INTEGER PRIMARY KEY AUTOINCREMENT,
    name BLOB NOT NULL UNIQUE,
    holder BLOB,
    data BLOB NOT NULL,
    ttl_ms INTEGER NOT NULL,
    expires_ms INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS quorumlock_entries_by_expiry ON quorumlock_entries (expires_ms);
