-- What the catalogs say about installing or upgrading the schema. Works for every role, with or without the schema.
-- The client defines `installed` in a WITH clause.
SELECT owner IS NOT NULL, revision,
    coalesce(has_schema_privilege(to_regnamespace('quorumlock')::oid, 'CREATE'),
        has_database_privilege(current_database(), 'CREATE')) AND coalesce(pg_has_role(owner, 'USAGE'), true),
    -- pg_publication_namespace does not exist before PostgreSQL 15, so it is read through its dependencies.
    -- An upgrade from revision 2 adds no tables or columns, so it cannot stop a subscriber.
    (SELECT min(quote_ident(pubname)) FROM pg_publication WHERE revision < 2 AND (puballtables
        OR pubname IN (SELECT pubname FROM pg_publication_tables WHERE schemaname = 'quorumlock')
        OR oid IN (
            SELECT publication.refobjid FROM pg_depend member JOIN pg_depend publication USING (classid, objid)
            WHERE classid = to_regclass('pg_catalog.pg_publication_namespace')
                AND member.refclassid = 'pg_namespace'::regclass AND member.refobjid = to_regnamespace('quorumlock')
                AND publication.refclassid = 'pg_publication'::regclass))),
    -- A migration tool drops tables, but leaves the functions. Revision 1 has neither admission nor ttls.
    (SELECT string_agg(name, ', ' ORDER BY name)
        FROM unnest('{settings,marker,locks,waiters,records,admission,ttls}'::text[]) name
        WHERE name NOT IN (SELECT tablename FROM pg_tables WHERE schemaname = 'quorumlock') AND EXISTS (
            SELECT FROM pg_proc WHERE pronamespace = to_regnamespace('quorumlock')
                AND proname = CASE WHEN name IN ('admission', 'ttls') THEN 'record_ttl' ELSE 'ms_until' END))
FROM installed, (SELECT min(tableowner::text)::name FROM pg_tables WHERE schemaname = 'quorumlock' AND tablename = 'settings')
    settings (owner)
