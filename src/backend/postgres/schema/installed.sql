-- The revision of an installed schema. It is stored in a function body, because the upgrade script of an earlier
-- release replaces the bodies, and would leave any other record in place.
SELECT CASE WHEN NOT EXISTS (SELECT FROM pg_tables WHERE schemaname = 'quorumlock' AND tablename = 'admission') THEN 1
    ELSE coalesce(max(substring(prosrc FROM 'revision CONSTANT int := ([0-9]+)')::int), 2) END
FROM pg_proc WHERE pronamespace = to_regnamespace('quorumlock') AND proname = 'review'
