-- The quorumlock schema, for PostgreSQL 12 or later. Run it once, in one transaction.

-- CREATE SCHEMA IF NOT EXISTS would require the CREATE privilege even if the schema exists.
DO $$ BEGIN
    IF to_regnamespace('quorumlock') IS NULL THEN CREATE SCHEMA quorumlock; END IF;
END $$;

CREATE TABLE quorumlock.settings (
    version     int PRIMARY KEY,  -- changes only if earlier clients cannot use the schema
    token_floor bigint NOT NULL DEFAULT 0,  -- at least the token of every deleted row
    max_ttl_ms  bigint NOT NULL DEFAULT 60000 CHECK (max_ttl_ms > 0),  -- also the longest quarantine
    trust_durability boolean NOT NULL DEFAULT false  -- true only if no commit can ever be lost
);
INSERT INTO quorumlock.settings VALUES (1);

-- PostgreSQL empties unlogged tables on promotion and crash recovery. A missing row reveals that.
CREATE UNLOGGED TABLE quorumlock.marker (
    id    boolean PRIMARY KEY DEFAULT true CHECK (id),
    since timestamptz NOT NULL
);
INSERT INTO quorumlock.marker VALUES (true, 'epoch');

-- expires_at has no index, so updates stay heap-only. Vacuum truncation would take an exclusive table lock.
CREATE TABLE quorumlock.locks (
    name       bytea PRIMARY KEY,  -- names may contain NUL
    owner      uuid,
    identity   bytea,
    token      bigint NOT NULL DEFAULT 0,
    expires_at timestamptz NOT NULL DEFAULT 'epoch'
) WITH (fillfactor = 50, vacuum_truncate = off);

-- Affects fairness only. Waiters enqueue again if it is lost.
CREATE UNLOGGED TABLE quorumlock.waiters (
    owner      uuid PRIMARY KEY,
    name       bytea NOT NULL,
    ticket     bigint GENERATED ALWAYS AS IDENTITY, -- The queue position.
    channel    uuid,
    expires_at timestamptz NOT NULL
) WITH (fillfactor = 50, vacuum_truncate = off);
CREATE INDEX ON quorumlock.waiters (name, ticket);

CREATE TABLE quorumlock.records (
    name       bytea PRIMARY KEY,
    value      bytea NOT NULL,
    expires_at timestamptz NOT NULL
) WITH (vacuum_truncate = off);
CREATE INDEX ON quorumlock.records (expires_at);

CREATE FUNCTION quorumlock.ms_until(timestamptz) RETURNS bigint LANGUAGE sql AS $$
    SELECT greatest(0, ceil(date_part('epoch', $1 - clock_timestamp()) * 1000))::bigint
$$;

CREATE VIEW quorumlock.holders AS
    SELECT name, owner, identity, token, quorumlock.ms_until(expires_at) AS remaining_ms,
        (SELECT count(*) FROM quorumlock.waiters w WHERE w.name = l.name AND w.expires_at > now()) AS waiters
    FROM quorumlock.locks l WHERE expires_at > clock_timestamp();

-- Revision 3 of the quorumlock schema. Run it in one transaction, as the schema's owner. It can be repeated.

-- Adds the tables of revision 2. A restore creates keys and triggers last, and must finish first.
DO $$ BEGIN
    IF to_regclass('quorumlock.admission') IS NOT NULL THEN
        PERFORM FROM pg_trigger WHERE tgrelid = 'quorumlock.marker'::regclass AND tgname = 'emptied';
        IF NOT FOUND THEN RAISE 'the schema quorumlock lacks triggers; wait until it is restored completely'; END IF;
        RETURN;
    END IF;
    IF (SELECT count(*) FROM pg_constraint WHERE connamespace = 'quorumlock'::regnamespace AND contype = 'p') < 5 THEN
        RAISE 'the schema quorumlock lacks keys; wait until it is restored completely';
    END IF;

    -- The most that the lease can have left. NULL if revision 1 granted it, and 0 for a detached lock.
    ALTER TABLE quorumlock.locks ADD ttl_ms bigint;

    -- The server that last used this schema, and the latest quarantine.
    CREATE TABLE quorumlock.admission (
        single    boolean PRIMARY KEY DEFAULT true CHECK (single),
        id        uuid NOT NULL
            DEFAULT left(encode(sha256(float8send(random()) || timestamptz_send(clock_timestamp())), 'hex'), 32)::uuid,
        cause     text NOT NULL CHECK (cause IN ('install', 'crash', 'failover', 'restore')),
        since     timestamptz,  -- NULL until a client starts the countdown
        length_ms bigint NOT NULL DEFAULT 0,  -- 0 once the quarantine has ended
        system    bigint,
        timeline  text,
        started   timestamptz,
        database  oid,
        relation  oid
    );

    -- The TTLs above 10 s that are in use. It has no key, so that concurrent grants never wait for each other.
    CREATE TABLE quorumlock.ttls (
        ttl_ms     bigint NOT NULL,
        expires_at timestamptz NOT NULL
    ) WITH (vacuum_truncate = off);
    ALTER TABLE quorumlock.ttls REPLICA IDENTITY FULL;
END $$;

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
    revision CONSTANT int := 3;  -- Clients read this line from the catalog.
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

-- Clients call these functions at READ COMMITTED, in order of lock name, with synchronous_commit off.
-- A function turns it on if its result must survive a crash.
-- The planner settings keep plans that were cached while the tables were empty on the indexes.

-- The key of the advisory lock that orders a name's grants, new waiters, releases and records until commit.
-- It is taken before the row lock. Renewals need only the row lock, so contenders do not delay them.
CREATE OR REPLACE FUNCTION quorumlock.mutex(bytea) RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
    SELECT hashtextextended(encode($1, 'hex'), 0)
$$;

-- Takes the mutex of a name and returns its row, creating it if necessary.
-- Also locks the row, unless another owner holds the lease.
CREATE OR REPLACE FUNCTION quorumlock.lock_name(p_name bytea, p_owner uuid) RETURNS quorumlock.locks LANGUAGE plpgsql AS $$
DECLARE
    l quorumlock.locks;
BEGIN
    -- An older snapshot could miss a token_floor that sweep() has raised.
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE 'quorumlock requires READ COMMITTED';
    END IF;
    PERFORM pg_advisory_xact_lock(quorumlock.mutex(p_name));
    SELECT * INTO l FROM quorumlock.locks WHERE name = p_name;
    IF l.owner <> p_owner AND l.expires_at > clock_timestamp() THEN RETURN l; END IF;
    LOOP
        IF l.name IS NULL THEN INSERT INTO quorumlock.locks (name) VALUES (p_name) ON CONFLICT DO NOTHING; END IF;
        SELECT * INTO l FROM quorumlock.locks WHERE name = p_name FOR UPDATE;
        IF FOUND THEN RETURN l; END IF;
    END LOOP;
END $$;

-- Returns one of:
--   granted <token>
--   busy <remaining ms> <live waiters ahead, counted up to 100>
--   quarantined <remaining ms>
--   too_long <max_ttl_ms>
-- With p_wait, repeat the call with the same owner at least once per second.
CREATE OR REPLACE FUNCTION quorumlock.acquire(
    p_name bytea, p_owner uuid, p_identity bytea, p_ttl_ms bigint, p_wait boolean, p_channel uuid
) RETURNS text LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    t timestamptz;
    s record;
    l quorumlock.locks;
    w quorumlock.waiters;
    clock_token bigint;
    granted bigint;
    ahead int;
    is_admitted boolean;
    is_locked boolean := false;
BEGIN
    -- The first pass locks the row only to grant it, so that polling writes nothing and cannot delay renewals.
    LOOP
        t := clock_timestamp();
        SELECT max_ttl_ms, token_floor, is_current, admitted_at,
            (SELECT owner FROM quorumlock.waiters WHERE name = p_name AND (expires_at > t OR owner = p_owner)
                ORDER BY ticket LIMIT 1) AS head
        INTO s FROM quorumlock.state;
        IF s.is_current IS NOT TRUE THEN
            PERFORM quorumlock.catch_up(p_ttl_ms);
            CONTINUE;
        END IF;
        IF p_ttl_ms > s.max_ttl_ms THEN RETURN 'too_long ' || s.max_ttl_ms; END IF;
        is_admitted := t >= s.admitted_at;

        IF is_admitted AND (coalesce(s.head, p_owner) = p_owner OR l.owner = p_owner AND l.expires_at > t) THEN
            clock_token := (date_part('epoch', t) * 1000 - 1600000000000) * 2048;
            -- A retry by the holder writes again, so that it also waits for replication.
            -- It may arrive after an extension, so it shortens nothing.
            -- A row without a token may replace a swept one, so the floor must be read after locking it.
            UPDATE quorumlock.locks SET owner = p_owner, identity = p_identity,
                token = CASE WHEN expires_at > t THEN token ELSE 1 + greatest(token, s.token_floor, clock_token) END,
                expires_at = greatest(expires_at, t + p_ttl_ms * interval '1 ms'),
                ttl_ms = greatest(p_ttl_ms, CASE WHEN expires_at > t THEN coalesce(ttl_ms, s.max_ttl_ms) END)
            WHERE name = p_name AND CASE WHEN (expires_at <= t OR owner = p_owner) AND (token > 0 OR is_locked)
                THEN pg_try_advisory_xact_lock(quorumlock.mutex(p_name)) END
            RETURNING token INTO granted;
            IF FOUND THEN
                IF granted > 9007199254740991 THEN RAISE 'fencing token % is too large; check token_floor', granted; END IF;
                IF s.head IS NOT NULL THEN DELETE FROM quorumlock.waiters WHERE owner = p_owner; END IF;
                IF p_ttl_ms > 10000 THEN PERFORM quorumlock.record_ttl(p_ttl_ms); END IF;
                SET LOCAL synchronous_commit = on;
                RETURN 'granted ' || granted;
            END IF;
        END IF;

        EXIT WHEN is_locked;
        SELECT * INTO w FROM quorumlock.waiters WHERE owner = p_owner;
        -- A new waiter always takes the mutex, so that a concurrent release cannot miss it.
        IF FOUND OR NOT p_wait THEN
            SELECT * INTO l FROM quorumlock.locks WHERE name = p_name;
            EXIT WHEN CASE WHEN l.expires_at > t THEN l.owner <> p_owner ELSE s.head <> p_owner END;
        END IF;
        l := quorumlock.lock_name(p_name, p_owner);
        is_locked := true;
        EXIT WHEN l.owner <> p_owner AND l.expires_at > clock_timestamp();
    END LOOP;

    SELECT count(*) INTO ahead FROM (
        SELECT FROM quorumlock.waiters
        WHERE name = p_name AND ticket < coalesce(w.ticket, 9223372036854775807) AND expires_at > t LIMIT 100
    ) q;
    IF p_wait AND (w.owner IS NULL OR w.expires_at < t + interval '2.5 s') THEN
        -- The mutex orders new waiters. queue.sql explains why positions do not come from a sequence.
        INSERT INTO quorumlock.waiters (owner, name, channel, expires_at, ticket) OVERRIDING SYSTEM VALUE
        VALUES (p_owner, p_name, p_channel, t + interval '3 s',
            coalesce(w.ticket, (SELECT ticket + 1 FROM quorumlock.waiters WHERE name = p_name ORDER BY ticket DESC LIMIT 1), 1))
        ON CONFLICT (owner) DO UPDATE SET expires_at = excluded.expires_at;
    END IF;
    IF NOT is_admitted THEN RETURN 'quarantined ' || quorumlock.quarantine_ms(false); END IF;
    RETURN 'busy ' || quorumlock.ms_until(l.expires_at) || ' ' || ahead;
END $$;

-- Never shortens or revives a lease. Never waits for a row either, because that would delay other renewals.
-- Returns: extended, lost, busy (retry), or too_long <max_ttl_ms>.
CREATE OR REPLACE FUNCTION quorumlock.extend(p_name bytea, p_owner uuid, p_token bigint, p_ttl_ms bigint)
RETURNS text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    max_ms bigint;
BEGIN
    PERFORM quorumlock.catch_up(p_ttl_ms);
    SELECT max_ttl_ms INTO STRICT max_ms FROM quorumlock.settings WHERE version = 1;
    IF p_ttl_ms > max_ms THEN RETURN 'too_long ' || max_ms; END IF;
    PERFORM FROM quorumlock.locks WHERE name = p_name FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        PERFORM FROM quorumlock.locks WHERE name = p_name AND owner = p_owner;
        RETURN CASE WHEN FOUND THEN 'busy' ELSE 'lost' END;
    END IF;
    UPDATE quorumlock.locks SET expires_at = greatest(expires_at, clock_timestamp() + p_ttl_ms * interval '1 ms'),
        ttl_ms = greatest(p_ttl_ms, quorumlock.ms_until(expires_at))
    WHERE name = p_name AND owner = p_owner AND token = p_token AND expires_at > clock_timestamp();
    IF NOT FOUND THEN RETURN 'lost'; END IF;
    IF p_ttl_ms > 10000 THEN PERFORM quorumlock.record_ttl(p_ttl_ms); END IF;
    SET LOCAL synchronous_commit = on;
    RETURN 'extended';
END $$;

-- Releases a lease or cancels a wait. A release that a crash undoes only delays the next holder.
-- Returns released or lost, followed by the start of the next waiter's ID if the lock is free.
CREATE OR REPLACE FUNCTION quorumlock.release(p_name bytea, p_owner uuid) RETURNS text LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    t timestamptz := clock_timestamp();
    status text := 'released';
    l quorumlock.locks;
    w quorumlock.waiters;
BEGIN
    UPDATE quorumlock.locks SET owner = NULL, identity = NULL, expires_at = 'epoch'
    WHERE name = p_name AND owner = p_owner AND expires_at > t AND pg_try_advisory_xact_lock(quorumlock.mutex(p_name));
    IF NOT FOUND THEN
        PERFORM quorumlock.catch_up(0);
        -- Waits for a new ticket, or for a grant that is still committing on an abandoned connection.
        l := quorumlock.lock_name(p_name, p_owner);
        IF l.owner = p_owner AND l.expires_at > t THEN RETURN quorumlock.release(p_name, p_owner); END IF;
        DELETE FROM quorumlock.waiters WHERE owner = p_owner;
        status := 'lost';
        IF l.expires_at > t THEN RETURN status; END IF;
    END IF;
    SELECT * INTO w FROM quorumlock.waiters WHERE name = p_name AND expires_at > t ORDER BY ticket LIMIT 1;
    IF NOT FOUND THEN RETURN status; END IF;
    -- Any database user can listen, so only part of the owner ID is sent.
    IF w.channel IS NOT NULL THEN
        PERFORM pg_notify('quorumlock_' || replace(w.channel::text, '-', ''), left(w.owner::text, 8));
    END IF;
    RETURN status || ' ' || left(w.owner::text, 8);
END $$;

CREATE OR REPLACE FUNCTION quorumlock.is_held(p_name bytea, p_owner uuid, p_token bigint) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    l quorumlock.locks;
BEGIN
    PERFORM quorumlock.catch_up(0);
    PERFORM pg_advisory_xact_lock(quorumlock.mutex(p_name));
    SELECT * INTO l FROM quorumlock.locks WHERE name = p_name;
    RETURN (l.owner = p_owner AND l.token = p_token AND l.expires_at > clock_timestamp()) IS TRUE;
END $$;

-- Returns: lost, missing, or found <remaining ms> <value in hex>.
CREATE OR REPLACE FUNCTION quorumlock.read_record(p_name bytea, p_owner uuid, p_token bigint, p_key bytea)
RETURNS text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    IF NOT quorumlock.is_held(p_name, p_owner, p_token) THEN RETURN 'lost'; END IF;
    RETURN coalesce((
        SELECT 'found ' || quorumlock.ms_until(expires_at) || ' ' || encode(value, 'hex')
        FROM quorumlock.records WHERE name = p_key AND expires_at > clock_timestamp()), 'missing');
END $$;

-- Returns stored or lost. A completion is stored even if the lease is lost, because the job did run.
CREATE OR REPLACE FUNCTION quorumlock.write_record(
    p_name bytea, p_owner uuid, p_token bigint, p_key bytea, p_value bytea, p_ttl_ms bigint, p_is_completion boolean
) RETURNS text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    held boolean := quorumlock.is_held(p_name, p_owner, p_token);
BEGIN
    IF NOT (held OR p_is_completion) THEN RETURN 'lost'; END IF;
    INSERT INTO quorumlock.records AS r VALUES (p_key, p_value, clock_timestamp() + p_ttl_ms * interval '1 ms')
    ON CONFLICT (name) DO UPDATE SET value = excluded.value, expires_at = excluded.expires_at
    WHERE held OR r.expires_at < excluded.expires_at;
    SET LOCAL synchronous_commit = on;
    RETURN 'stored';
END $$;

-- Deletes up to 1,000 expired rows from each table. True means that more may remain.
CREATE OR REPLACE FUNCTION quorumlock.sweep() RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    t timestamptz := clock_timestamp();
    highest bigint;
    n_locks int;
    n_waiters int;
    n_records int;
BEGIN
    -- Until a review, the expiry times may refer to another server's clock.
    IF NOT EXISTS (SELECT FROM quorumlock.state WHERE is_current) THEN RETURN false; END IF;
    PERFORM FROM quorumlock.settings WHERE version = 1 FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN RETURN false; END IF;  -- Another client is sweeping.
    WITH deleted AS (
        DELETE FROM quorumlock.locks WHERE name = ANY (ARRAY(
            SELECT name FROM quorumlock.locks WHERE expires_at <= t LIMIT 1000 FOR UPDATE SKIP LOCKED))
        RETURNING token
    ) SELECT count(*), max(token) INTO n_locks, highest FROM deleted;
    UPDATE quorumlock.settings SET token_floor = highest WHERE token_floor < highest;
    DELETE FROM quorumlock.waiters WHERE owner = ANY (ARRAY(
        SELECT owner FROM quorumlock.waiters WHERE expires_at <= t LIMIT 1000 FOR UPDATE SKIP LOCKED));
    GET DIAGNOSTICS n_waiters = ROW_COUNT;
    DELETE FROM quorumlock.records WHERE name = ANY (ARRAY(
        SELECT name FROM quorumlock.records WHERE expires_at <= t LIMIT 1000 FOR UPDATE SKIP LOCKED));
    GET DIAGNOSTICS n_records = ROW_COUNT;
    RETURN greatest(n_locks, n_waiters, n_records) = 1000;
END $$;

-- Swaps between a holder and a detached lock, which has ttl_ms = 0. A ticket's owner ID ends in 16 zeros, and every
-- attempt to resume it shares the other 16 digits. Each swap takes the mutex first and commits durably.

-- Identifies this database, and its latest quarantine. Both are 16 hexadecimal digits.
CREATE OR REPLACE FUNCTION quorumlock.origin(OUT deployment text, OUT epoch text) LANGUAGE plpgsql AS $$
DECLARE
    place text;
    quarantine text;
BEGIN
    SELECT concat(system, ' ', current_database()), id::text INTO place, quarantine FROM quorumlock.admission;
    BEGIN
        -- Existing tickets contain these values.
        deployment := left(md5(place), 16);
        epoch := left(md5(quarantine), 16);
    -- A host in FIPS mode refuses MD5, with an error code that depends on the server's version.
    EXCEPTION WHEN OTHERS THEN
        deployment := left(encode(sha256(convert_to(place, getdatabaseencoding())), 'hex'), 16);
        epoch := left(encode(sha256(convert_to(quarantine, getdatabaseencoding())), 'hex'), 16);
    END;
END $$;

-- Returns: detached <deployment> <generation>, lost, or quarantined.
CREATE OR REPLACE FUNCTION quorumlock.detach(p_name bytea, p_owner uuid, p_token bigint, p_ticket uuid, p_keep_ms bigint)
RETURNS text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    PERFORM quorumlock.catch_up(0);
    PERFORM pg_advisory_xact_lock(quorumlock.mutex(p_name));
    IF NOT EXISTS (SELECT FROM quorumlock.state WHERE admitted_at <= clock_timestamp()) THEN RETURN 'quarantined'; END IF;
    -- A retry writes again, so that it also waits for replication.
    UPDATE quorumlock.locks SET owner = p_ticket, identity = 'detached lock', ttl_ms = 0,
        expires_at = clock_timestamp() + p_keep_ms * interval '1 ms'
    WHERE name = p_name AND owner IN (p_owner, p_ticket) AND token = p_token AND expires_at > clock_timestamp();
    IF NOT FOUND THEN RETURN 'lost'; END IF;
    SET LOCAL synchronous_commit = on;
    RETURN (SELECT concat_ws(' ', 'detached', deployment, epoch) FROM quorumlock.origin());
END $$;

-- Returns: granted <token>, busy <remaining ms>, gone, foreign, or too_long <max_ttl_ms>.
-- An unchanged generation (`epoch`) implies that no quarantine has begun.
CREATE OR REPLACE FUNCTION quorumlock.resume(
    p_name bytea, p_owner uuid, p_identity bytea, p_ttl_ms bigint, p_ticket uuid, p_deployment text, p_epoch text
) RETURNS text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    s record;
    l quorumlock.locks;
    t timestamptz;
BEGIN
    PERFORM quorumlock.catch_up(p_ttl_ms);
    PERFORM pg_advisory_xact_lock(quorumlock.mutex(p_name));
    SELECT * INTO s FROM quorumlock.settings, quorumlock.origin(), quorumlock.admission WHERE version = 1;
    IF s.deployment IS DISTINCT FROM p_deployment THEN RETURN 'foreign'; END IF;
    IF p_ttl_ms > s.max_ttl_ms THEN RETURN 'too_long ' || s.max_ttl_ms; END IF;
    IF s.epoch <> p_epoch AND NOT (s.trust_durability AND s.cause <> 'restore') THEN RETURN 'gone'; END IF;
    IF EXISTS (SELECT FROM quorumlock.waiters WHERE owner = p_owner) THEN RETURN 'gone'; END IF;
    t := clock_timestamp();
    SELECT * INTO l FROM quorumlock.locks
    WHERE name = p_name AND left(owner::text, 18) = left(p_ticket::text, 18) AND expires_at > t;
    IF NOT FOUND THEN RETURN 'gone'; END IF;
    -- The other attempt may still undo.
    IF l.owner NOT IN (p_ticket, p_owner) THEN RETURN 'busy ' || quorumlock.ms_until(l.expires_at); END IF;
    -- A repeated call writes again, so that it also waits for replication. It may arrive after the holder has used
    -- its token or extended its lease, so it keeps the token and shortens nothing.
    UPDATE quorumlock.locks SET owner = p_owner, identity = p_identity, ttl_ms = greatest(ttl_ms, p_ttl_ms),
        token = CASE WHEN owner = p_owner THEN token
            ELSE 1 + greatest(token, s.token_floor, ((date_part('epoch', t) * 1000 - 1600000000000) * 2048)::bigint) END,
        expires_at = greatest(CASE WHEN owner = p_owner THEN expires_at END, t + p_ttl_ms * interval '1 ms')
    WHERE name = p_name AND owner = l.owner AND expires_at > t RETURNING * INTO l;
    IF NOT FOUND THEN RETURN 'gone'; END IF;
    IF l.token > 9007199254740991 THEN RAISE 'fencing token % is too large; check token_floor', l.token; END IF;
    IF p_ttl_ms > 10000 THEN PERFORM quorumlock.record_ttl(p_ttl_ms); END IF;
    SET LOCAL synchronous_commit = on;
    RETURN 'granted ' || l.token;
END $$;

-- Reverts resume(), with the ticket's original expiry.
CREATE OR REPLACE FUNCTION quorumlock.undo(p_name bytea, p_owner uuid, p_ticket uuid, p_expires_ms bigint)
RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(quorumlock.mutex(p_name));
    UPDATE quorumlock.locks SET owner = p_ticket, identity = 'detached lock', ttl_ms = 0,
        expires_at = to_timestamp(p_expires_ms / 1000.0)
    WHERE name = p_name AND owner = p_owner AND expires_at > clock_timestamp();
    -- The swap may still be on its way. This entry, in the queue of no lock, makes resume() refuse it.
    INSERT INTO quorumlock.waiters (owner, name, expires_at, ticket) OVERRIDING SYSTEM VALUE
    VALUES (p_owner, '', clock_timestamp() + interval '1 min', 0)
    ON CONFLICT DO NOTHING;
    SET LOCAL synchronous_commit = on;
END $$;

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

-- Replaces the sequence from which earlier revisions took queue positions. Since PostgreSQL 15 it is unlogged, and some
-- releases corrupt such a sequence if a recovery ends soon after replaying its creation. pg_dump then fails.
-- SET LOGGED would break pg_upgrade to older minor releases.
DO $$ BEGIN
    PERFORM FROM pg_attribute WHERE attrelid = 'quorumlock.waiters'::regclass AND attidentity <> '';
    IF NOT FOUND THEN RETURN; END IF;
    LOCK quorumlock.waiters NOWAIT;
    ALTER TABLE quorumlock.waiters ALTER ticket DROP IDENTITY;
    -- The upgrade script of revision 2 names the sequence, and its functions need a default without a new privilege.
    ALTER TABLE quorumlock.waiters ALTER ticket SET DEFAULT txid_current();
    CREATE SEQUENCE quorumlock.waiters_ticket_seq;
    GRANT SELECT ON quorumlock.waiters_ticket_seq TO PUBLIC;
EXCEPTION WHEN lock_not_available THEN
    -- A call that uses the table may be waiting for this upgrade. Locks work with either sequence.
    RAISE NOTICE 'quorumlock.waiters is in use, so its unused sequence was not replaced';
END $$;

UPDATE quorumlock.admission SET cause = 'install', since = NULL WHERE single;
