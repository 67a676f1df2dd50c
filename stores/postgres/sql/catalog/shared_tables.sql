-- Each reference table, with the fields of `SharedTable`.
SELECT json_build_object(
    'schema', n.schema, 'name', n.name,
    'is_subscribed', EXISTS (SELECT FROM pg_subscription_rel WHERE n.oid IN (srrelid, pg_partition_root(srrelid))),
    'columns', string_agg(format('%s %s', attname, format_type(atttypid, atttypmod)), ', ' ORDER BY attname),
    'compared', CASE WHEN EXISTS (SELECT FROM pg_constraint WHERE confrelid = n.oid)
        THEN string_agg(quote_ident(attname), ', ' ORDER BY attname) FILTER (WHERE typcategory <> 'D') END)::text
FROM named n JOIN pg_attribute ON attrelid = n.oid JOIN pg_type t ON t.oid = atttypid
WHERE is_reference AND attnum > 0
GROUP BY n.oid, n.schema, n.name
