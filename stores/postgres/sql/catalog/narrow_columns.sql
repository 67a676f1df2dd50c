-- The columns that a sequence's values reach, and that may not hold every value of a shard's range unchanged.
-- A partition counts as its root here. `reach` is the largest magnitude, which `Progression::room` limits in the same way.
, ranges AS (
    SELECT seqrelid, seqincrement < 0 AS descends, least(
        abs(CASE WHEN seqincrement > 0 THEN seqmax ELSE seqmin END::numeric), min(largest),
        CASE WHEN abs(seqstart::numeric) < 9007199254740991 THEN 9007199254740991 END) AS reach
    FROM sources JOIN pg_sequence USING (seqrelid) GROUP BY seqrelid, seqincrement, seqmin, seqmax, seqstart
), attributes AS (
    SELECT coalesce(pg_partition_root(c.oid)::oid, c.oid) AS root, attname, attrelid, attnum, atttypid, atttypmod
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
    WHERE relkind IN ('r', 'p') AND relpersistence <> 't' AND attnum > 0 AND NOT attisdropped
      AND relnamespace::regnamespace::text NOT IN ('annulus', 'pg_catalog', 'information_schema')
),
-- What each default or generated column reads: a sequence, or another column.
inputs AS (
    SELECT adrelid, adnum, refobjid, refobjsubid FROM pg_attrdef d JOIN pg_depend ON (classid, objid) = ('pg_attrdef'::regclass, d.oid)
    WHERE refclassid = 'pg_class'::regclass
    UNION ALL
    SELECT attrelid, attnum, refobjid, refobjsubid FROM attributes JOIN pg_depend ON (classid, objid) = ('pg_type'::regclass, atttypid)
    WHERE refclassid = 'pg_class'::regclass
), flows AS (
    SELECT giver.root AS from_root, giver.attname AS from_name, taker.root, taker.attname
    FROM (
        SELECT confrelid, parent, conrelid, child FROM pg_constraint, unnest(confkey, conkey) u(parent, child) WHERE contype = 'f'
        UNION ALL
        SELECT refobjid, refobjsubid, adrelid, adnum FROM inputs
    ) edge(from_relation, from_number, relation, number)
    JOIN attributes giver ON (giver.attrelid, giver.attnum) = (from_relation, from_number)
    JOIN attributes taker ON (taker.attrelid, taker.attnum) = (relation, number)
), holders(seqrelid, root, attname) AS (
    SELECT seqrelid, root, attname FROM sources
    UNION
    SELECT seqrelid, root, attname FROM ranges JOIN inputs ON refobjid = seqrelid
    JOIN attributes ON (attrelid, attnum) = (adrelid, adnum)
    UNION
    -- Every tenant column holds a new tenant's ID, even without a foreign key.
    SELECT seqrelid, other.oid, other.tenant FROM sources s JOIN moving m ON (m.oid, m.tenant) = (s.root, s.attname), moving other
    WHERE other.depth = 0
    UNION
    SELECT seqrelid, f.root, f.attname FROM holders h JOIN flows f ON (from_root, from_name) = (h.root, h.attname)
), held AS (
    SELECT * FROM holders JOIN attributes USING (root, attname) JOIN ranges USING (seqrelid)
),
-- Each column's type, and those of its domains and elements.
layers(attrelid, attnum, type, modifier) AS (
    SELECT attrelid, attnum, atttypid, atttypmod FROM held
    UNION
    SELECT attrelid, attnum, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END, greatest(modifier, typtypmod)
    FROM layers JOIN pg_type t ON t.oid = type WHERE typtype = 'd' OR typcategory = 'A'
), limits AS (
    SELECT seqrelid, root, attname, format_type(type, modifier) AS cause
    FROM held JOIN layers USING (attrelid, attnum) LEFT JOIN defaults USING (attrelid, attnum)
    WHERE reach > CASE type
        WHEN 'int2'::regtype THEN 32767 WHEN 'int4'::regtype THEN 2147483647
        WHEN 'float4'::regtype THEN 16777216 WHEN 'float8'::regtype THEN 9007199254740992
        -- The modifier holds the precision, and a scale of 11 bits. A negative scale rounds.
        WHEN 'numeric'::regtype THEN CASE WHEN modifier < 0 THEN NULL WHEN (modifier - 4) & 1024 <> 0 THEN 0
            ELSE 10::numeric ^ least(((modifier - 4) >> 16) - ((modifier - 4) & 1023), 20) - 1 END END
       OR type IN ('varchar'::regtype, 'bpchar'::regtype) AND modifier >= 0
          AND modifier - 4 < length(reach::text) + descends::int + CASE WHEN extends THEN length(expression) ELSE 0 END
    UNION
    SELECT seqrelid, root, attname, 'its expression'
    FROM held JOIN defaults USING (attrelid, attnum) JOIN layers USING (attrelid, attnum) JOIN pg_type t ON t.oid = type
    WHERE computes AND typcategory IN ('N', 'S') AND (expression LIKE '%nextval(%' OR EXISTS (
        SELECT FROM pg_attribute a WHERE (a.attrelid, a.attnum) = (held.attrelid, held.attnum) AND attgenerated <> ''))
    UNION
    -- A comparison that only requires a positive value is no limit.
    SELECT seqrelid, root, attname, format('the check %I', conname)
    FROM held JOIN layers USING (attrelid, attnum)
    JOIN pg_constraint k ON contype = 'c' AND (conrelid = attrelid AND attnum = ANY (conkey) OR contypid = type)
    WHERE regexp_replace(pg_get_expr(conbin, conrelid), ' >=? \(?[01]\)', '', 'g') ~ ' ([<>]=?|~\*?|= ANY) |length\(|\)::(integer|smallint)'
    UNION
    SELECT seqrelid, root, attname, 'the bounds of its partitions'
    FROM held JOIN pg_partitioned_table ON partrelid = attrelid AND attnum = ANY (partattrs)
    WHERE partstrat <> 'h' AND partdefid = 0 AND NOT EXISTS (
        SELECT FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid
        WHERE inhparent = partrelid AND pg_get_expr(relpartbound, c.oid) LIKE CASE WHEN descends THEN '%(MINVALUE%' ELSE '%(MAXVALUE%' END)
    UNION
    SELECT seqrelid, root, attname, format('a cast in %s', coalesce(ev_class, indexrelid)::regclass)
    FROM held JOIN pg_depend ON (refclassid, refobjid, refobjsubid) = ('pg_class'::regclass, attrelid, attnum)
    LEFT JOIN pg_rewrite r ON (classid, objid) = ('pg_rewrite'::regclass, r.oid)
    LEFT JOIN pg_index ON (classid, objid) = ('pg_class'::regclass, indexrelid),
    LATERAL (VALUES ('smallint', 32767), ('integer', 2147483647), ('real', 16777216)) narrow(name, largest)
    WHERE reach > largest AND coalesce(pg_get_ruledef(r.oid), pg_get_indexdef(indexrelid))
        ~ format('[(.]%s\)::%s', regexp_replace(quote_ident(attname), '\W', '.', 'g'), narrow.name)
)
SELECT format('%s.%I (%s, for %s)', root::regclass, attname, string_agg(cause, ', ' ORDER BY cause), seqrelid::regclass)
FROM limits GROUP BY root, attname, seqrelid ORDER BY 1
