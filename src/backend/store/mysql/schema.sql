CREATE TABLE IF NOT EXISTS quorumlock_entries (
    name VARBINARY(2048) NOT NULL PRIMARY KEY,
    holder VARBINARY(256),
    data BLOB NOT NULL,
    ttl_ms BIGINT NOT NULL,
    expires_ms BIGINT NOT NULL,
    version BIGINT NOT NULL,
    KEY by_expiry (expires_ms)
) ENGINE = InnoDB ROW_FORMAT = DYNAMIC;
CREATE TABLE IF NOT EXISTS quorumlock_state (
    id TINYINT NOT NULL PRIMARY KEY,
    token_floor BIGINT NOT NULL,
    longest_ttl_ms BIGINT NOT NULL,
    longest_until_ms BIGINT NOT NULL,
    open_at_ms BIGINT NOT NULL,
    created BIGINT NOT NULL,
    server VARBINARY(512) NOT NULL,
    serial BIGINT UNSIGNED NOT NULL,
    epoch BIGINT UNSIGNED NOT NULL
) ENGINE = InnoDB;
