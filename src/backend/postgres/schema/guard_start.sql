-- Upgrades the quorumlock schema. Renewals queue behind the table locks that this waits for, so it fails instead of
-- waiting for a long transaction, such as a dump. It then changes nothing, and can be repeated.
DO $upgrade$
DECLARE
    callers_timeout CONSTANT text := current_setting('lock_timeout');
BEGIN
SET LOCAL lock_timeout = 500;
