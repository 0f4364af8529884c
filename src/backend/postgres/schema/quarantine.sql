
-- Functions that write to `admission` or `ttls` run as the schema's owner, so that clients need no privileges
-- beyond those of revision 1. They refuse roles that may not acquire locks.
CREATE OR REPLACE FUNCTION quorumlock.check_caller() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF NOT has_table_privilege(coalesce(nullif(current_setting('role'), 'none'), session_user), 'quorumlock.locks', 'UPDATE') THEN
        RAISE 'permission denied for table locks' USING ERRCODE = 'insufficient_privilege';
    END IF;
END $$;

-- Locks may be granted if is_current holds and admitted_at has passed.
-- is_current is cheap, and false after every restart, crash, failover and restore until review() has run.
CREATE OR REPLACE VIEW quorumlock.state AS
    SELECT s.max_ttl_ms, s.token_floor,
        (a.started = pg_postmaster_start_time() AND a.relation = 'quorumlock.locks'::regclass::oid
            AND a.database = (SELECT oid FROM pg_database WHERE datname = current_database())
            AND a.since IS NOT NULL AND EXISTS (SELECT FROM quorumlock.marker WHERE marker.id)) IS TRUE AS is_current,
        CASE WHEN a.length_ms = 0 OR s.trust_durability AND a.cause <> 'restore' THEN 'epoch'
            ELSE a.since + least(a.length_ms, s.max_ttl_ms) * interval '1 ms' END AS admitted_at
    FROM quorumlock.settings s LEFT JOIN quorumlock.admission a ON a.single WHERE s.version = 1;

-- Returns NULL for each value that a hosted service withholds. Every restart then counts as a failover.
CREATE OR REPLACE FUNCTION quorumlock.server(OUT system bigint, OUT timeline text, OUT database oid)
LANGUAGE plpgsql AS $$
BEGIN
    database := (SELECT oid FROM pg_database WHERE datname = current_database());
    BEGIN
        system := (pg_control_system()).system_identifier;
    EXCEPTION WHEN OTHERS THEN
        system := NULL;
    END;
    -- The timeline in the control file lags behind a promotion.
    timeline := left(pg_walfile_name(pg_current_wal_lsn()), 8);
EXCEPTION WHEN OTHERS THEN
    timeline := NULL;
END $$;

-- Returns why leases may have been lost since the last review: crash, failover, restore, or NULL.
CREATE OR REPLACE FUNCTION quorumlock.loss(p_is_existing boolean) RETURNS text LANGUAGE sql AS $$
    SELECT CASE
        WHEN a.id IS NULL OR NOT EXISTS (SELECT FROM quorumlock.settings) THEN 'restore'
        WHEN a.since IS NULL AND (a.cause <> 'install' OR p_is_existing) THEN 'restore'
        -- A copy of an unused schema is a new installation. The later checks still apply to an unused schema,
        -- because a standby may have missed its first use.
        WHEN a.since IS NOT NULL AND (a.relation <> 'quorumlock.locks'::regclass::oid
            OR a.database <> here.database OR a.system <> here.system) THEN 'restore'
        -- If only a backend died, the same process has recovered every commit from the same files.
        WHEN a.started = pg_postmaster_start_time() THEN NULL
        WHEN (a.timeline = here.timeline) IS NOT TRUE THEN 'failover'
        WHEN a.system IS NULL OR here.system IS NULL THEN 'failover'
        WHEN NOT EXISTS (SELECT FROM quorumlock.marker) THEN 'crash'
    END FROM quorumlock.server() here LEFT JOIN quorumlock.admission a ON true
$$;

-- The length of a quarantine that starts now. If the tables were emptied, any TTL may be in use.
CREATE OR REPLACE FUNCTION quorumlock.length_ms(p_min_ms bigint) RETURNS bigint LANGUAGE sql AS $$
    SELECT least((SELECT max_ttl_ms FROM quorumlock.settings),
        coalesce((SELECT greatest(10000, p_min_ms, (SELECT max(ttl_ms) FROM quorumlock.ttls)) FROM quorumlock.admission),
            (SELECT max_ttl_ms FROM quorumlock.settings), 60000))
$$;

-- Records a TTL until at least a day after a lease that starts now. Writes about one row per hour.
CREATE OR REPLACE FUNCTION quorumlock.record_ttl(p_ttl_ms bigint) RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = on AS $$
DECLARE
    ms bigint := least(ceil(p_ttl_ms / 1000.0) * 1000, (SELECT max_ttl_ms FROM quorumlock.settings));
    needed timestamptz := clock_timestamp() + ms * interval '1 ms' + interval '24 h';
BEGIN
    IF ms > 10000 AND NOT EXISTS (SELECT FROM quorumlock.ttls WHERE ttl_ms >= ms AND expires_at >= needed) THEN
        PERFORM quorumlock.check_caller();
        INSERT INTO quorumlock.ttls VALUES (ms, needed + interval '1 h');
    END IF;
END $$;

-- Makes the state current, and starts, lengthens or ends a quarantine.
-- p_is_existing means that locks may predate a new schema. p_min_ms is a TTL that the caller knows to be in use.
CREATE OR REPLACE FUNCTION quorumlock.review(p_is_existing boolean, p_min_ms bigint) RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET enable_seqscan = on SET jit = off AS $$
DECLARE
    revision CONSTANT int := 4;  -- Clients read this line from the catalog.
    -- The column's default needs MD5 if revision 2 created the table.
    new_id CONSTANT uuid := left(encode(sha256(float8send(random()) || timestamptz_send(clock_timestamp())), 'hex'), 32)::uuid;
    t timestamptz;
    lost text;
    is_restarted boolean;
    was_running boolean;
    a quorumlock.admission;
BEGIN
    PERFORM quorumlock.check_caller();
    -- A restore creates keys and triggers last. Rows that were written earlier could duplicate those of the dump.
    IF (SELECT count(*) FROM pg_constraint WHERE connamespace = 'quorumlock'::regnamespace AND contype = 'p') < 6
        OR NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'quorumlock.marker'::regclass AND tgname = 'emptied')
    THEN
        RAISE 'the schema quorumlock lacks keys or triggers; wait until it is restored completely'
            USING ERRCODE = 'object_not_in_prerequisite_state';
    END IF;
    PERFORM pg_advisory_xact_lock(1903521650, 1);
    t := clock_timestamp();
    lost := quorumlock.loss(p_is_existing);
    INSERT INTO quorumlock.settings SELECT 1 WHERE NOT EXISTS (SELECT FROM quorumlock.settings);
    IF NOT EXISTS (SELECT FROM quorumlock.state) THEN
        RAISE 'the schema quorumlock has an unknown version; upgrade the client' USING ERRCODE = 'undefined_object';
    END IF;
    INSERT INTO quorumlock.admission (cause, length_ms, id) VALUES ('restore', quorumlock.length_ms(0), new_id)
    ON CONFLICT DO NOTHING;
    SELECT * INTO a FROM quorumlock.admission FOR UPDATE;
    -- After a failover, `since` refers to another clock.
    was_running := (SELECT admitted_at > CASE WHEN lost = 'failover' THEN 'epoch' ELSE t END FROM quorumlock.state)
        IS NOT FALSE;

    -- Another server process may have another clock, so each lease gets its full TTL on this one.
    -- Its start time is no bound: it may have been a standby, even if it reports the same timeline.
    is_restarted := a.started <> pg_postmaster_start_time();
    IF is_restarted AND lost IS DISTINCT FROM 'restore' THEN
        -- Otherwise, a dead holder would keep its lock for good on a server that restarts before each use.
        -- A lease that ends exactly one TTL after `since` got that TTL here, and has not been renewed.
        -- It gets another unless the timeline rules out a promotion, which can follow at once and brings another clock.
        UPDATE quorumlock.locks SET owner = NULL, identity = NULL, expires_at = 'epoch'
        WHERE owner IS NOT NULL AND expires_at <= t AND (expires_at < t - interval '5 min'
            OR expires_at = a.since + coalesce(ttl_ms, (SELECT max_ttl_ms FROM quorumlock.settings)) * interval '1 ms'
                AND a.timeline = (quorumlock.server()).timeline);
        UPDATE quorumlock.locks
        SET expires_at = t + coalesce(ttl_ms, (SELECT max_ttl_ms FROM quorumlock.settings)) * interval '1 ms'
        WHERE owner IS NOT NULL AND ttl_ms IS DISTINCT FROM 0;
    END IF;
    -- A backup can contain a detached lock whose ticket has been used.
    IF lost = 'restore' THEN
        UPDATE quorumlock.locks SET owner = NULL, identity = NULL, expires_at = 'epoch' WHERE identity = 'detached lock';
    END IF;

    IF lost IS NOT NULL THEN
        -- A quarantine that is still running is neither shortened nor made subject to trust_durability.
        UPDATE quorumlock.admission SET id = new_id, since = t,
            cause = CASE WHEN was_running AND cause = 'restore' THEN cause ELSE lost END,
            length_ms = quorumlock.length_ms(greatest(p_min_ms, CASE WHEN was_running THEN length_ms END))
        WHERE single;
    ELSE
        -- A clock that was set back restarts the countdown. Without a countdown, `since` records the new TTLs' start.
        UPDATE quorumlock.admission SET since = CASE WHEN is_restarted AND NOT was_running THEN t ELSE least(since, t) END,
            length_ms = CASE WHEN was_running THEN quorumlock.length_ms(greatest(p_min_ms, length_ms)) ELSE 0 END
        WHERE single;
    END IF;
    UPDATE quorumlock.admission SET (system, timeline, database) = (SELECT * FROM quorumlock.server()),
        started = pg_postmaster_start_time(), relation = 'quorumlock.locks'::regclass
    WHERE single;
    INSERT INTO quorumlock.marker VALUES (true, t) ON CONFLICT DO NOTHING;
    -- Only after the length is fixed, because the TTLs of a backup can look expired.
    DELETE FROM quorumlock.ttls WHERE expires_at <= t;
END $$;

-- Runs a review if one is due. Every client probes before its first call, so this caller has used an earlier schema
-- if the current one is new.
CREATE OR REPLACE FUNCTION quorumlock.catch_up(p_ttl_ms bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM quorumlock.state WHERE is_current) THEN PERFORM quorumlock.review(true, p_ttl_ms); END IF;
END $$;

-- Returns: <remaining quarantine in ms> <cause> <longest TTL in use>. Without p_start, it writes nothing.
-- p_ttl_ms is the caller's configured TTL, which is recorded ahead of its first grant.
CREATE OR REPLACE FUNCTION quorumlock.probe(p_start boolean, p_is_existing boolean, p_ttl_ms bigint, p_min_ms bigint)
RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    s record;
    lost text;
BEGIN
    IF p_start AND (
        EXISTS (SELECT FROM quorumlock.ttls WHERE expires_at <= clock_timestamp())
        OR NOT EXISTS (SELECT FROM quorumlock.state, quorumlock.admission WHERE is_current AND length_ms = 0)
    ) THEN
        PERFORM quorumlock.review(p_is_existing, greatest(p_ttl_ms, p_min_ms));
    END IF;
    IF p_start THEN PERFORM quorumlock.record_ttl(p_ttl_ms); END IF;
    SELECT is_current, cause, least(quorumlock.ms_until(admitted_at), length_ms) AS left_ms INTO s
    FROM quorumlock.state, quorumlock.admission;
    IF s.is_current IS NOT TRUE THEN lost := quorumlock.loss(p_is_existing); END IF;
    IF lost = 'restore' OR lost IS NOT NULL AND NOT (SELECT trust_durability FROM quorumlock.settings) THEN
        s.left_ms := quorumlock.length_ms(greatest(p_ttl_ms, (SELECT length_ms FROM quorumlock.admission)));
    END IF;
    RETURN s.left_ms || ' ' || coalesce(lost, s.cause) || ' ' || quorumlock.length_ms(0);
END $$;

-- Returns the remaining quarantine. With p_start, also starts its countdown.
CREATE OR REPLACE FUNCTION quorumlock.quarantine_ms(p_start boolean) RETURNS bigint LANGUAGE sql AS $$
    SELECT split_part(quorumlock.probe(p_start, false, 0, 0), ' ', 1)::bigint
$$;

-- A crash also empties the marker, so an operator's request for a quarantine needs a record of its own.
-- Also runs when the leases or the TTLs are truncated, and when a data-only dump is loaded.
CREATE OR REPLACE FUNCTION quorumlock.request_quarantine() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF TG_TABLE_SCHEMA <> 'quorumlock' THEN RETURN NULL; END IF;
    UPDATE quorumlock.admission SET cause = 'restore', since = NULL,
        length_ms = CASE WHEN TG_TABLE_NAME = 'ttls' THEN coalesce((SELECT max_ttl_ms FROM quorumlock.settings), 60000)
            ELSE length_ms END
    WHERE single;
    SET LOCAL synchronous_commit = on;
    RETURN NULL;
END $$;
