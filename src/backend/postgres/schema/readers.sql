
-- Readers. Each has its own row in `locks`, so their renewals do not wait for each other. The lock's row then belongs to
-- the nil owner, and acquire() treats it like any held lock. Invariants:
--
-- 1. A reader holds the lock while both rows are unexpired, and have the same token.
-- 2. The lock's row outlasts each confirmed lease of a reader, by at most 1 s.
-- 3. A waiting reader has a row without an owner, which tells it from a waiting writer.

-- UTF-8 never contains 0xff, so this is the name of no lock.
CREATE OR REPLACE FUNCTION quorumlock.reader_name(p_name bytea, p_owner uuid) RETURNS bytea LANGUAGE sql IMMUTABLE AS $$
    SELECT decode('ff', 'hex') || $1 || decode('ff', 'hex') || uuid_send($2)
$$;

-- Returns the readers that hold a lock.
CREATE OR REPLACE FUNCTION quorumlock.readers(p_name bytea) RETURNS SETOF quorumlock.locks LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY SELECT r.* FROM quorumlock.locks r
    WHERE r.name BETWEEN quorumlock.reader_name(p_name, '00000000000000000000000000000000')
            AND quorumlock.reader_name(p_name, 'ffffffffffffffffffffffffffffffff')
        AND r.expires_at > clock_timestamp()
        AND r.token = (SELECT token FROM quorumlock.locks
            WHERE name = p_name AND owner = '00000000000000000000000000000000' AND expires_at > clock_timestamp());
END $$;

-- Returns the queue positions of a lock's live writers.
CREATE OR REPLACE FUNCTION quorumlock.waiting_writers(p_name bytea) RETURNS SETOF bigint LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY SELECT w.ticket FROM quorumlock.waiters w
    WHERE w.name = p_name AND w.expires_at > clock_timestamp()
        AND NOT EXISTS (SELECT FROM quorumlock.locks WHERE name = quorumlock.reader_name(p_name, w.owner));
END $$;

-- Makes the lock's row outlast a lease that starts now, which writes about once per second. Returns like extend().
-- The caller has the mutex, or shares the lock of renewals, so that release_shared() cannot shorten the row meanwhile.
CREATE OR REPLACE FUNCTION quorumlock.cover(p_name bytea, p_token bigint, p_ttl_ms bigint) RETURNS text LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
    no_owner CONSTANT uuid := '00000000000000000000000000000000';
    needed timestamptz := clock_timestamp() + p_ttl_ms * interval '1 ms';
    l quorumlock.locks;
BEGIN
    SELECT * INTO l FROM quorumlock.locks
    WHERE name = p_name AND owner = no_owner AND token = p_token AND expires_at > clock_timestamp();
    IF NOT FOUND THEN RETURN 'lost'; END IF;
    IF l.expires_at >= needed AND l.ttl_ms >= p_ttl_ms THEN RETURN 'extended'; END IF;

    PERFORM FROM quorumlock.locks WHERE name = p_name FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN RETURN 'busy'; END IF;
    UPDATE quorumlock.locks SET expires_at = greatest(expires_at, needed + interval '1 s'), ttl_ms = greatest(p_ttl_ms, ttl_ms)
    WHERE name = p_name AND owner = no_owner AND token = p_token AND expires_at > clock_timestamp();
    RETURN CASE WHEN FOUND THEN 'extended' ELSE 'lost' END;
END $$;

-- Turns the holder of a lock into its first reader, and returns the readers' token. That exceeds the holder's, which may
-- have been a writer. The caller has the mutex and the lock's row.
CREATE OR REPLACE FUNCTION quorumlock.share(p_name bytea, p_owner uuid) RETURNS bigint LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
    shared_token bigint;
BEGIN
    INSERT INTO quorumlock.locks (name, owner, identity, token, expires_at, ttl_ms)
    SELECT quorumlock.reader_name(name, owner), owner, identity, token + 1, expires_at, ttl_ms FROM quorumlock.locks
    WHERE name = p_name AND owner = p_owner
    ON CONFLICT (name) DO UPDATE SET owner = excluded.owner, identity = excluded.identity, token = excluded.token,
        expires_at = excluded.expires_at, ttl_ms = excluded.ttl_ms;
    UPDATE quorumlock.locks SET owner = '00000000000000000000000000000000', identity = 'readers', token = token + 1
    WHERE name = p_name AND owner = p_owner RETURNING token INTO shared_token;

    PERFORM pg_notify('quorumlock_' || replace(channel::text, '-', ''), left(owner::text, 8)) FROM quorumlock.waiters
    WHERE name = p_name AND channel IS NOT NULL AND ticket < ALL (SELECT quorumlock.waiting_writers(p_name));
    RETURN shared_token;
END $$;

-- Like acquire(), for a reader. It waits only for the writers ahead of it, and `busy` counts only those.
CREATE OR REPLACE FUNCTION quorumlock.acquire_shared(
    p_name bytea, p_owner uuid, p_identity bytea, p_ttl_ms bigint, p_wait boolean, p_channel uuid
) RETURNS text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    own_name CONSTANT bytea := quorumlock.reader_name(p_name, p_owner);
    reply text := quorumlock.acquire(p_name, p_owner, p_identity, p_ttl_ms, p_wait, p_channel);
    l quorumlock.locks;
    own_position bigint;
    ahead int;
BEGIN
    IF reply LIKE 'granted %' THEN RETURN 'granted ' || quorumlock.share(p_name, p_owner); END IF;
    IF reply NOT LIKE 'busy %' THEN RETURN reply; END IF;

    SELECT ticket INTO own_position FROM quorumlock.waiters WHERE owner = p_owner;
    SELECT count(*) INTO ahead FROM quorumlock.waiting_writers(p_name) writer WHERE (writer >= own_position) IS NOT TRUE;
    SELECT * INTO l FROM quorumlock.locks
    WHERE name = p_name AND owner = '00000000000000000000000000000000' AND expires_at > clock_timestamp();

    -- A retry of a reader that has already joined passes any later writer.
    IF FOUND AND (ahead = 0 OR EXISTS (SELECT FROM quorumlock.locks WHERE name = own_name AND owner = p_owner AND token = l.token)) THEN
        PERFORM pg_advisory_xact_lock(quorumlock.mutex(p_name));
        -- Readers may have come and gone while this call waited for the mutex.
        SELECT * INTO l FROM quorumlock.locks WHERE name = p_name;
        reply := quorumlock.cover(p_name, l.token, p_ttl_ms);
        IF reply = 'busy' THEN
            PERFORM FROM quorumlock.locks WHERE name = p_name FOR UPDATE;
            reply := quorumlock.cover(p_name, l.token, p_ttl_ms);
        END IF;
        IF reply = 'lost' AND (l.expires_at <= clock_timestamp()) IS NOT FALSE THEN
            RETURN quorumlock.acquire_shared(p_name, p_owner, p_identity, p_ttl_ms, p_wait, p_channel);
        END IF;

        IF reply = 'extended' THEN
            -- A revoked reader's row has another owner, and stays as it is.
            INSERT INTO quorumlock.locks AS r (name, owner, identity, token, expires_at, ttl_ms)
            VALUES (own_name, p_owner, p_identity, l.token, clock_timestamp() + p_ttl_ms * interval '1 ms', p_ttl_ms)
            ON CONFLICT (name) DO UPDATE SET owner = excluded.owner, identity = excluded.identity, token = excluded.token,
                expires_at = greatest(r.expires_at, excluded.expires_at), ttl_ms = greatest(r.ttl_ms, excluded.ttl_ms)
            WHERE r.owner = p_owner OR r.expires_at <= clock_timestamp();
            IF FOUND THEN
                DELETE FROM quorumlock.waiters WHERE owner = p_owner;
                SET LOCAL synchronous_commit = on;
                IF p_ttl_ms > 10000 THEN PERFORM quorumlock.record_ttl(p_ttl_ms); END IF;
                RETURN 'granted ' || l.token;
            END IF;
        END IF;
    END IF;

    IF p_wait THEN INSERT INTO quorumlock.locks (name) VALUES (own_name) ON CONFLICT DO NOTHING; END IF;
    SELECT * INTO l FROM quorumlock.locks WHERE name = p_name;
    RETURN 'busy ' || quorumlock.ms_until(l.expires_at) || ' ' || least(ahead, 100);
END $$;

-- Like extend(), for a reader. First downgrades the caller if it holds the lock as a writer.
CREATE OR REPLACE FUNCTION quorumlock.extend_shared(p_name bytea, p_owner uuid, p_token bigint, p_ttl_ms bigint)
RETURNS text LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
DECLARE
    own_name CONSTANT bytea := quorumlock.reader_name(p_name, p_owner);
    shared_token bigint;
    reply text;
BEGIN
    PERFORM quorumlock.catch_up(p_ttl_ms);
    IF EXISTS (SELECT FROM quorumlock.locks WHERE name = p_name AND owner = p_owner) THEN
        IF NOT pg_try_advisory_xact_lock(quorumlock.mutex(p_name)) THEN RETURN 'busy'; END IF;
        reply := quorumlock.extend(p_name, p_owner, p_token, p_ttl_ms);
        IF reply <> 'extended' THEN RETURN reply; END IF;
        PERFORM quorumlock.share(p_name, p_owner);
        RETURN reply;
    END IF;

    IF NOT pg_try_advisory_xact_lock_shared(quorumlock.mutex(decode('ff', 'hex') || p_name)) THEN RETURN 'busy'; END IF;
    -- A downgrade adds one to the token. Any larger one comes from a delayed request, after a writer may have entered.
    SELECT token INTO shared_token FROM quorumlock.locks WHERE name = own_name AND token <= p_token + 1;
    reply := quorumlock.extend(own_name, p_owner, shared_token, p_ttl_ms);
    IF reply <> 'extended' THEN RETURN reply; END IF;
    RETURN quorumlock.cover(p_name, shared_token, p_ttl_ms);
END $$;

-- Like release(), for a reader. The last one frees the lock, and any other shortens it to what the rest need.
CREATE OR REPLACE FUNCTION quorumlock.release_shared(p_name bytea, p_owner uuid) RETURNS text LANGUAGE plpgsql
SET enable_seqscan = off SET jit = off AS $$
DECLARE
    no_owner CONSTANT uuid := '00000000000000000000000000000000';
    own_name bytea;
    last_expiry timestamptz;
    longest_ttl_ms bigint;
BEGIN
    PERFORM quorumlock.catch_up(0);
    PERFORM pg_advisory_xact_lock(quorumlock.mutex(p_name));
    -- A revoked reader's row keeps its name.
    SELECT (array_agg(name) FILTER (WHERE owner = p_owner))[1], max(expires_at) FILTER (WHERE owner <> p_owner)
    INTO own_name, last_expiry FROM quorumlock.readers(p_name);
    DELETE FROM quorumlock.locks
    WHERE name = coalesce(own_name, quorumlock.reader_name(p_name, p_owner)) AND coalesce(owner, p_owner) = p_owner;
    IF own_name IS NULL THEN RETURN quorumlock.release(p_name, p_owner); END IF;

    PERFORM FROM quorumlock.locks WHERE name = p_name AND expires_at <= last_expiry + interval '1 s';
    IF FOUND THEN RETURN 'released'; END IF;

    -- A renewal that is still committing relies on the current expiry, so this waits for those and reads again.
    PERFORM pg_advisory_xact_lock(quorumlock.mutex(decode('ff', 'hex') || p_name));
    SELECT max(expires_at), max(ttl_ms) INTO last_expiry, longest_ttl_ms FROM quorumlock.readers(p_name);
    IF last_expiry IS NULL THEN RETURN quorumlock.release(p_name, no_owner); END IF;
    UPDATE quorumlock.locks SET expires_at = least(expires_at, last_expiry + interval '1 s'), ttl_ms = longest_ttl_ms
    WHERE name = p_name AND owner = no_owner;
    RETURN 'released';
END $$;

CREATE OR REPLACE VIEW quorumlock.holders AS
    SELECT name, owner, identity, token, quorumlock.ms_until(expires_at) AS remaining_ms,
        (SELECT count(*) FROM quorumlock.waiters w WHERE w.name = l.name AND w.expires_at > now()) AS waiters
    FROM quorumlock.locks l WHERE expires_at > clock_timestamp() AND name < decode('ff', 'hex');

-- A role that may only list locks needs these. They have the privileges of their caller.
GRANT EXECUTE ON FUNCTION quorumlock.reader_name, quorumlock.readers TO PUBLIC;

-- Clients refuse a schema with a function that they may not call, so these get the privileges of acquire().
DO $$
DECLARE
    grantee_name text;
BEGIN
    FOR grantee_name IN SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
        WHERE pronamespace = 'quorumlock'::regnamespace AND proname = 'acquire'
    LOOP
        EXECUTE 'GRANT EXECUTE ON FUNCTION quorumlock.waiting_writers, quorumlock.cover, quorumlock.share, '
            'quorumlock.acquire_shared, quorumlock.extend_shared, quorumlock.release_shared TO ' || grantee_name;
    END LOOP;
END $$;
