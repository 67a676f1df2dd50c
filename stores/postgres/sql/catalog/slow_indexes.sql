-- The indexes that enforcement can keep from being used, each with the searches concerned. Under row security, an index
-- condition must be leakproof, and every scan reads the tenant column.
, indexes AS (
    SELECT i.*, m.tenant, amname FROM moving m JOIN pg_index i ON indrelid = m.oid
    JOIN pg_class c ON c.oid = indexrelid JOIN pg_am a ON a.oid = relam
    WHERE NOT c.relispartition AND coalesce(pg_get_expr(indexprs, indrelid), '') NOT LIKE 'annulus.slot(%'
), keys AS (
    SELECT indexrelid, amname, opcname, opcintype, indcollation[place] AS collation_id, operators.*
    FROM indexes, generate_series(0, indnkeyatts - 1) place, pg_opclass c, LATERAL (
        SELECT bool_and(proleakproof) FILTER (WHERE amoplefttype = amoprighttype) AS is_leakproof,
               bool_and(proleakproof) AS mixes_types
        FROM pg_amop JOIN pg_operator o ON o.oid = amopopr JOIN pg_proc p ON p.oid = oprcode
        WHERE amopfamily = opcfamily AND amoplefttype = opcintype) operators
    WHERE c.oid = indclass[place]
), searches(indexrelid, kind) AS (
    SELECT indexrelid, 'searches on an expression' FROM indexes WHERE indexprs IS NOT NULL
    UNION
    SELECT indexrelid, 'searches with operators that are not leakproof, such as those of jsonb, numeric, enums, arrays and text search'
    FROM keys WHERE is_leakproof IS NOT TRUE OR amname NOT IN ('btree', 'hash', 'brin') AND NOT mixes_types
    UNION
    SELECT indexrelid, 'comparisons with a value of another type, such as a timestamptz with a date'
    FROM keys WHERE is_leakproof AND NOT mixes_types AND amname IN ('btree', 'brin')
    UNION
    SELECT indexrelid, 'prefix searches with LIKE or a regular expression'
    FROM keys JOIN pg_collation c ON c.oid = collation_id, pg_database d
    WHERE d.datname = current_database() AND (amname = 'spgist' OR amname = 'btree' AND (opcname LIKE '%pattern_ops'
        OR CASE c.collprovider WHEN 'd' THEN d.datlocprovider = 'b' OR d.datlocprovider = 'c' AND d.datcollate IN ('C', 'POSIX')
               ELSE c.collprovider = 'b' OR c.collcollate IN ('C', 'POSIX') END))
    UNION
    SELECT indexrelid, 'index-only scans, for lack of the tenant column'
    FROM indexes WHERE amname IN ('btree', 'gist', 'spgist') AND NOT EXISTS (
        SELECT FROM pg_attribute WHERE attrelid = indrelid AND attname = tenant AND attnum = ANY (indkey))
)
SELECT indexrelid::regclass::text, kind FROM searches ORDER BY 2, 1
