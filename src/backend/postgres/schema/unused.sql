
-- A schema that no client has used knows nothing about the TTLs in use, so this record stands for all of them.
-- It has expired, so the first review deletes it after fixing the length of any quarantine.
INSERT INTO quorumlock.ttls SELECT 9223372036854775807, 'epoch' FROM quorumlock.admission
WHERE cause = 'install' AND since IS NULL;
