-- Changes whenever rows of the tables $1 may have changed without reaching the change log: after a
-- restart (so after any restore or failover), a rewrite, or a change to their schema or to a type.
-- A catalog row's xmin also reveals a change that was undone, such as a trigger disabled for a while.
WITH tables AS (
    SELECT ARRAY(SELECT coalesce(relid, name::regclass)::oid
                 FROM unnest($1::text[]) name LEFT JOIN pg_partition_tree(name::regclass) ON true) AS ids
)
SELECT encode(sha256(convert_to(concat(
    pg_postmaster_start_time(),
    ARRAY(SELECT (oid, relfilenode) FROM pg_class WHERE oid = ANY (ids) ORDER BY oid),
    ARRAY(SELECT xmin FROM pg_attribute WHERE attrelid = ANY (ids) ORDER BY attrelid, attnum),
    ARRAY(SELECT xmin FROM pg_trigger WHERE tgrelid = ANY (ids) ORDER BY tgrelid, tgname),
    ARRAY(SELECT xmin FROM pg_constraint WHERE conrelid = ANY (ids) ORDER BY oid),
    ARRAY(SELECT xmin FROM pg_index WHERE indrelid = ANY (ids) ORDER BY indexrelid),
    ARRAY(SELECT xmin FROM pg_enum ORDER BY oid),
    ARRAY(SELECT xmin FROM pg_attribute
          WHERE attrelid = ANY (ARRAY(SELECT oid FROM pg_class WHERE relkind = 'c')) ORDER BY attrelid, attnum)
), 'UTF8')), 'hex') FROM tables
