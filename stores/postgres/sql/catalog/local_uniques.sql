-- The unique and exclusion constraints, and the unique indexes, that rows on two shards can violate together.
-- The second column has the names by which the tables file can list one.
-- One cannot if it compares a column for equality whose values each belong to one shard, as those of `separate` do.
, separate(root, attname) AS (
    SELECT oid, tenant FROM moving WHERE depth = 0
    UNION
    SELECT root, attname FROM columns LEFT JOIN defaults USING (attrelid, attnum)
    WHERE depth = 0 AND (
        (root, attname) IN (SELECT root, attname FROM sources) AND computes IS NOT TRUE
        OR expression ~ '^\(?(\w+\.)?(gen_random_uuid|uuid_generate_v4|uuidv4|uuidv7)\(\)(\)::(text|character varying))?$')
    UNION
    -- A row has the tenant of its parent. Only a table's own key covers all of its partitions.
    SELECT c.root, c.attname
    FROM separate s JOIN columns p ON (p.attrelid, p.attname) = (s.root, s.attname)
    JOIN pg_constraint k ON contype = 'f' AND confrelid = p.attrelid AND p.attnum = ANY (confkey)
    JOIN columns c ON (c.attrelid, c.attnum) = (conrelid, conkey[array_position(confkey, p.attnum)]) AND c.depth = 0
)
SELECT format('%s on %s (%s)', indexrelid::regclass, indrelid::regclass, (
    SELECT string_agg(pg_get_indexdef(indexrelid, place, true), ', ' ORDER BY place) FROM generate_series(1, indnkeyatts) place)),
    (SELECT ARRAY[relname::text, nspname || '.' || relname] FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = indexrelid)
FROM moving m JOIN pg_index i ON indrelid = m.oid
LEFT JOIN pg_constraint k ON conindid = indexrelid AND contype = 'x'
WHERE (indisunique OR indisexclusion) AND NOT (SELECT relispartition FROM pg_class WHERE oid = indexrelid) AND NOT EXISTS (
    SELECT FROM generate_series(0, indnkeyatts - 1) place JOIN pg_attribute a ON (attrelid, attnum) = (indrelid, indkey[place])
    WHERE (m.root, a.attname) IN (SELECT * FROM separate) AND (attnotnull OR NOT indnullsnotdistinct)
      AND coalesce((SELECT oprname = '=' FROM pg_operator WHERE oid = conexclop[place + 1]), true)
      AND coalesce((SELECT collisdeterministic FROM pg_collation WHERE oid = indcollation[place]), true))
ORDER BY 1
