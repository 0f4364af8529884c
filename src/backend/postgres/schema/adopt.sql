
-- Takes over the quarantine and the leases of revision 1, which recorded no TTLs.
DO $$ BEGIN
    IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'quorumlock.marker'::regclass AND tgname = 'emptied') THEN
        RETURN;
    END IF;
    -- USAGE on the schema still controls access. Without these grants, the upgrade could lock out existing roles.
    GRANT SELECT ON quorumlock.admission, quorumlock.ttls, quorumlock.state, quorumlock.waiters_ticket_seq TO PUBLIC;
    GRANT EXECUTE ON FUNCTION quorumlock.server, quorumlock.loss, quorumlock.length_ms, quorumlock.record_ttl,
        quorumlock.review, quorumlock.catch_up, quorumlock.probe, quorumlock.check_caller, quorumlock.request_quarantine,
        quorumlock.origin, quorumlock.detach, quorumlock.resume, quorumlock.undo TO PUBLIC;

    CREATE TRIGGER emptied AFTER DELETE OR TRUNCATE ON quorumlock.marker
        EXECUTE FUNCTION quorumlock.request_quarantine();
    CREATE TRIGGER emptied AFTER TRUNCATE ON quorumlock.locks EXECUTE FUNCTION quorumlock.request_quarantine();
    CREATE TRIGGER emptied AFTER TRUNCATE ON quorumlock.ttls EXECUTE FUNCTION quorumlock.request_quarantine();
    ALTER TABLE quorumlock.ttls ENABLE ALWAYS TRIGGER emptied;
    ALTER TABLE quorumlock.marker ENABLE ALWAYS TRIGGER emptied;
    ALTER TABLE quorumlock.locks ENABLE ALWAYS TRIGGER emptied;

    -- An empty marker may be an operator's request after a restore, so trust_durability does not cover it.
    INSERT INTO quorumlock.admission (cause, since, length_ms, system, timeline, database, started, relation)
    SELECT CASE WHEN since IS NULL THEN 'restore' ELSE 'crash' END, since,
        CASE WHEN since + max_ttl_ms * interval '1 ms' <= clock_timestamp() THEN 0 ELSE max_ttl_ms END,
        system, timeline, database, pg_postmaster_start_time(), 'quorumlock.locks'::regclass
    FROM quorumlock.settings CROSS JOIN quorumlock.server() LEFT JOIN quorumlock.marker ON true;
    CREATE TRIGGER loaded AFTER INSERT ON quorumlock.admission
        FOR EACH ROW EXECUTE FUNCTION quorumlock.request_quarantine();
    PERFORM quorumlock.record_ttl(coalesce(max(quorumlock.ms_until(expires_at)), 0)) FROM quorumlock.locks;
END $$;
