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
