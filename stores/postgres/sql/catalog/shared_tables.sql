-- Each reference table, with the fields of `shared_rows::SharedTable`. The smallest comes first.
SELECT json_build_object(
    'schema', n.schema, 'name', n.name,
    'is_subscribed', EXISTS (SELECT FROM pg_subscription_rel WHERE n.oid IN (srrelid, pg_partition_root(srrelid))),
    'columns', string_agg(format('%s %s', attname, format_type(atttypid, atttypmod)), ', ' ORDER BY attname),
    'names', json_agg(attname ORDER BY attname),
    'timestamps', coalesce(json_agg(attname ORDER BY attname)
        FILTER (WHERE ARRAY[t.oid, typbasetype]::regtype[] && '{timestamp, timestamptz}'), '[]'))::text
FROM named n JOIN pg_attribute ON attrelid = n.oid JOIN pg_type t ON t.oid = atttypid,
LATERAL (SELECT coalesce(sum(pg_relation_size(relid)), pg_relation_size(n.oid), 0)::bigint FROM pg_partition_tree(n.oid)) size(bytes)
WHERE is_reference AND attnum > 0
GROUP BY n.oid, n.schema, n.name, bytes
ORDER BY bytes, n.schema, n.name
