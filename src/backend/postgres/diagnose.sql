-- The findings of `Locker::diagnose`.
WITH read_only AS (
    SELECT source IN ('user', 'database user', 'client') AS is_own FROM pg_settings
    WHERE name = 'default_transaction_read_only' AND setting = 'on'
)
SELECT severity, message FROM (VALUES
    ('problem', 'default_transaction_read_only is on, so no lock can be granted: turn it off where it was set, '
        || 'in the server''s configuration (then reload) or for the database',
        EXISTS (SELECT FROM read_only WHERE NOT is_own)),
    ('problem', 'fsync is off, so a power failure can corrupt locks: set fsync = on',
        current_setting('fsync') = 'off'),
    ('problem', 'autovacuum is off, so the lock tables will grow: set autovacuum = on',
        current_setting('autovacuum') = 'off'),
    ('problem', 'track_counts is off, so autovacuum does not run and the lock tables will grow: set track_counts = on',
        current_setting('track_counts') = 'off'),
    ('problem', 'autovacuum is off for a table in the schema quorumlock, so it will grow: reset its autovacuum_enabled',
        EXISTS (SELECT FROM pg_class, pg_options_to_table(reloptions)
            WHERE relnamespace = to_regnamespace('quorumlock')
                AND CASE WHEN option_name = 'autovacuum_enabled' THEN NOT option_value::boolean END)),
    ('warning', 'this role or URL sets default_transaction_read_only, so it can only inspect locks',
        EXISTS (SELECT FROM read_only WHERE is_own)),
    ('warning', 'new unqualified tables of this role go to the schema quorumlock: set its search_path to public',
        current_schema() = 'quorumlock' AND has_schema_privilege(to_regnamespace('quorumlock')::oid, 'CREATE')),
    ('warning', 'track_activities is off, so backends accumulate while a synchronous standby is missing: turn it on',
        current_setting('track_activities') = 'off' AND current_setting('synchronous_standby_names') <> '')
) checks (severity, message, applies) WHERE applies
