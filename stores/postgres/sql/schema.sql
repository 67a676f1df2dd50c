-- Each of the user's tables as JSON, with the fields of `classify::Table`. A partition's keys count as its root's.
SELECT json_build_object(
    'id', c.oid::bigint, 'schema', nspname, 'name', relname,
    'columns', ARRAY(
        SELECT json_build_object('name', attname, 'is_required', attnotnull OR (SELECT declared.typnotnull FROM pg_type declared WHERE declared.oid = atttypid), 'kind', CASE
            WHEN base = ANY ('{int2, int4, int8}'::regtype[]) THEN 'integer'
            WHEN base = 'uuid'::regtype THEN 'uuid'
            WHEN base = ANY ('{text, varchar}'::regtype[]) THEN 'text' END)
        FROM pg_attribute JOIN pg_type t ON t.oid = atttypid, coalesce(nullif(typbasetype, 0), t.oid) base
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
    'keys', ARRAY(
        SELECT json_build_object('parent', coalesce(pg_partition_root(confrelid)::oid, confrelid)::bigint, 'columns', ARRAY(
            SELECT json_build_array(a.attname, b.attname) FROM unnest(conkey, confkey) u(child, parent)
            JOIN pg_attribute a ON (a.attrelid, a.attnum) = (conrelid, u.child)
            JOIN pg_attribute b ON (b.attrelid, b.attnum) = (confrelid, u.parent)),
            'is_unique', EXISTS (
                SELECT FROM pg_index
                WHERE indrelid = ANY (ARRAY(SELECT conrelid UNION SELECT relid::oid FROM pg_partition_tree(conrelid))) AND indisunique
                  AND ARRAY(SELECT attname FROM generate_series(0, indnkeyatts - 1) place
                            LEFT JOIN pg_attribute ON (attrelid, attnum) = (indrelid, indkey[place]))
                   <@ ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = conrelid AND attnum = ANY (conkey))))
        FROM pg_constraint
        WHERE contype = 'f' AND conparentid = 0
          AND conrelid = ANY (ARRAY(SELECT c.oid UNION SELECT relid::oid FROM pg_partition_tree(c.oid)))
        ORDER BY conname))::text
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND relpersistence <> 't' AND NOT relispartition
  AND nspname NOT IN ('annulus', 'pg_catalog', 'information_schema')
  AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_class'::regclass, c.oid, 'e'))
ORDER BY nspname, relname
