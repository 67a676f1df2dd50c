-- Each reference table, with the fields of `install::shared::SharedTable`.
SELECT json_build_object(
    'name', n.label, 'schema', n.schema, 'table', n.name,
    'relations', array_agg(c.oid::regclass::text),
    'is_subscribed', bool_or(c.oid IN (SELECT srrelid FROM pg_subscription_rel)),
    'is_owned', bool_and(pg_has_role(c.relowner, 'USAGE')),
    'argument', CASE WHEN bool_and(triggers.found = 2) AND min(triggers.argument) = max(triggers.argument)
                        THEN min(triggers.argument) END)::text
FROM named n, LATERAL (SELECT n.oid UNION SELECT relid::oid FROM pg_partition_tree(n.oid)) part(oid)
JOIN pg_class c ON c.oid = part.oid,
LATERAL (
    SELECT count(*) AS found, min(convert_from(rtrim(tgargs, '\x00'::bytea), getdatabaseencoding())) AS argument
    FROM pg_trigger WHERE tgrelid = c.oid AND tgname IN ('annulus_shared', 'annulus_shared_truncate') AND tgenabled = 'A'
) triggers
WHERE is_reference AND c.relkind IN ('r', 'p')
GROUP BY n.oid, n.label, n.schema, n.name
ORDER BY n.label
