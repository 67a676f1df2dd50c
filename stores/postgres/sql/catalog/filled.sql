-- What the defaults of the listed tables' columns do. sequences.sql and the queries on their values start with this.
-- `sources` has the sequences that fill those columns.
, sources AS (
    SELECT c.root, c.attname, s.seqrelid, (
        SELECT max(largest) FROM column_types t
        JOIN (VALUES ('int2'::regtype, 32767), ('int4', 2147483647), ('int8', 9223372036854775807)) i(type, largest)
            ON i.type = t.type
        WHERE (t.root, t.attname) = (c.root, c.attname) AND t.is_base
    ) AS largest
    FROM columns c JOIN named n ON n.oid = c.attrelid, LATERAL (
        -- Identity and serial columns own their sequence.
        SELECT objid FROM pg_depend
        WHERE (classid, refclassid, refobjid, refobjsubid) = ('pg_class'::regclass, 'pg_class'::regclass, c.root, c.attnum)
          AND NOT EXISTS (SELECT FROM pg_attrdef WHERE (adrelid, adnum) = (c.root, c.attnum))
        UNION
        -- The default of a column, or of its domain, can name any sequence.
        SELECT refobjid FROM pg_attrdef a JOIN pg_depend ON (classid, objid) = ('pg_attrdef'::regclass, a.oid)
        WHERE (adrelid, adnum) = (c.root, c.attnum) AND refclassid = 'pg_class'::regclass
        UNION
        SELECT refobjid FROM pg_depend
        WHERE (classid, objid, refclassid) = ('pg_type'::regclass, c.atttypid, 'pg_class'::regclass)
    ) used(oid) JOIN pg_sequence s ON s.seqrelid = used.oid
    WHERE c.attname <> ALL (n.allow_overlap)
)
-- The default or generation expression of every column that has one, itself or through its domain.
-- It `computes` if it has a function, an operator or a cast that can change a number, and it `extends` if it adds text.
, defaults AS (
    SELECT attrelid, attnum, expression, bare ~ '[\w"]\(|::|[-+*/%&#^<>]' AS computes, strpos(bare, '||') > 0 AS extends
    FROM (
        SELECT adrelid, adnum, pg_get_expr(adbin, adrelid) FROM pg_attrdef
        UNION ALL
        SELECT attrelid, attnum, pg_get_expr(typdefaultbin, 0) FROM pg_type t JOIN pg_attribute ON atttypid = t.oid
        WHERE typdefaultbin IS NOT NULL AND NOT atthasdef
    ) found(attrelid, attnum, expression),
    regexp_replace(expression, $$'[^']*'|nextval(?=\()|::(regclass|bigint|numeric|text|character varying)(?!\()$$, '', 'g') bare
)
