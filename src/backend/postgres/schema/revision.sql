
-- Revision 4 of the quorumlock schema. Run it in one transaction, as the schema's owner. It can be repeated.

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
