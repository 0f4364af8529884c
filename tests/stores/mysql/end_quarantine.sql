UPDATE quorumlock_state SET open_at_ms = 0, serial = UUID_SHORT(), epoch = UUID_SHORT(),
    server = CONCAT(@@global.server_id, ' ', @@global.hostname, ' ', @@global.port),
    created = (SELECT COALESCE(SUM(UNIX_TIMESTAMP(CREATE_TIME)), 0) FROM information_schema.TABLES
        WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME IN ('quorumlock_entries', 'quorumlock_state'))
WHERE id = 1;
