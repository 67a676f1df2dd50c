-- The start of every query in this directory. $1 is the tables file's list as JSON, in which a
-- reference or local table has no tenant. The search path has no user schema, so names print qualified.
WITH RECURSIVE named AS (
    SELECT f.*, format('%I.%I', f.schema, f.name) AS label, c.oid, c.relkind, c.relispartition
    FROM json_to_recordset($1::text::json)
        AS f(place int, schema name, name name, tenant name, allow_overlap name[], is_reference boolean)
    LEFT JOIN pg_namespace n ON n.nspname = f.schema
    LEFT JOIN LATERAL (
        -- Here and in the other queries, OFFSET 0 keeps the planner from scanning a whole catalog.
        SELECT * FROM pg_class WHERE relnamespace = n.oid AND relname = f.name OFFSET 0
    ) c ON true
),
-- The listed tables and their partitions.
moving AS (
    SELECT oid, oid AS root, tenant, 0 AS depth
    FROM named WHERE tenant IS NOT NULL AND relkind IN ('r', 'p')
    UNION ALL
    SELECT i.inhrelid, m.root, m.tenant, m.depth + 1
    FROM moving m JOIN pg_inherits i ON i.inhparent = m.oid
    WHERE (SELECT relispartition FROM pg_class WHERE oid = i.inhrelid)
),
columns AS (
    SELECT m.root, m.depth, a.attname = m.tenant AS is_tenant, a.*
    FROM moving m, LATERAL (
        SELECT attrelid, attnum, attname, atttypid, atttypmod, attnotnull, attcollation, attidentity, attgenerated
        FROM pg_attribute WHERE attrelid = m.oid AND attnum > 0 AND NOT attisdropped OFFSET 0
    ) a
),
-- Each column's type, and every type within it. `is_base` holds while only domains lie between.
column_types AS (
    SELECT root, attname, atttypid AS type, true AS is_base FROM columns WHERE depth = 0
    UNION
    SELECT c.root, c.attname, part.type, c.is_base AND part.type = t.typbasetype
    FROM column_types c, LATERAL (SELECT * FROM pg_type WHERE oid = c.type OFFSET 0) t, LATERAL (
        VALUES (t.typbasetype), (t.typelem)
        UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0
        UNION ALL SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)
    ) part(type)
    WHERE part.type <> 0
),
-- Foreign keys from or to a moving table. The tenant is null on a side that does not move.
foreign_keys AS (
    SELECT k.oid, k.conname, k.convalidated, k.confdeltype, k.conrelid::regclass AS child, k.confrelid::regclass AS parent,
           c.tenant AS child_tenant, p.tenant AS parent_tenant, pairs.*,
           EXISTS (
               SELECT FROM named WHERE is_reference AND oid IN (k.confrelid, pg_partition_root(k.confrelid))
           ) AS to_reference
    FROM pg_constraint k
    LEFT JOIN moving c ON c.oid = k.conrelid
    LEFT JOIN moving p ON p.oid = k.confrelid,
    LATERAL (
        SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY u.place) AS child_columns,
               string_agg(quote_ident(b.attname), ', ' ORDER BY u.place) AS parent_columns,
               bool_or(a.attname = c.tenant AND b.attname = p.tenant) AS pairs_tenants,
               bool_or(a.attname = c.tenant OR b.attname = p.tenant) AS names_tenant,
               bool_and(a.attnotnull) AS is_required,
               array_agg(ARRAY[u.child, u.parent] ORDER BY u.child) FILTER (WHERE a.attname <> c.tenant) AS other_pairs
        FROM unnest(k.conkey, k.confkey) WITH ORDINALITY u(child, parent, place)
        JOIN pg_attribute a ON (a.attrelid, a.attnum) = (k.conrelid, u.child)
        JOIN pg_attribute b ON (b.attrelid, b.attnum) = (k.confrelid, u.parent)
    ) pairs
    WHERE k.contype = 'f' AND k.conparentid = 0 AND coalesce(c.oid, p.oid) IS NOT NULL
),
-- The foreign keys that repeat another one, and add the tenant columns that it lacks.
proofs AS (
    SELECT * FROM foreign_keys proof WHERE pairs_tenants AND EXISTS (
        SELECT FROM foreign_keys k
        WHERE NOT k.pairs_tenants AND (k.child, k.parent, k.other_pairs) = (proof.child, proof.parent, proof.other_pairs))
),
-- Each listed table's tenant column, which may be missing. It is derived if a repair has added it, or would have to.
-- Dropping its trigger makes it an ordinary column. `type` is for its derived copies, and so is no domain, whose
-- default or NOT NULL would apply before the trigger.
tenant_columns AS (
    SELECT m.oid, m.tenant, a.attnum, a.attnotnull, mark,
           CASE WHEN (SELECT typtype FROM pg_type WHERE oid = a.atttypid) <> 'd' THEN format_type(a.atttypid, a.atttypmod) ELSE (
               SELECT format_type(t.oid, NULL) FROM column_types c JOIN pg_type t ON t.oid = c.type
               WHERE (c.root, c.attname) = (m.oid, m.tenant) AND is_base AND typtype <> 'd') END AS type,
           a.attnum IS NULL OR col_description(m.oid, a.attnum) IS NOT DISTINCT FROM mark AND (
               NOT a.attnotnull OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = m.oid AND tgname = 'fill_tenant')) AS is_derived
    FROM moving m LEFT JOIN columns a ON a.attrelid = m.oid AND a.is_tenant,
         (VALUES ('The trigger fill_tenant copies this from the parent row, for Annulus.')) comment(mark)
    WHERE m.depth = 0
),
-- Each foreign key's join condition, with \x01 for the child's alias and \x02 for the parent's.
links AS (
    SELECT k.*, (
        SELECT string_agg(format(E'\x02.%I %s \x01.%I', b.attname,
            CASE oprnamespace WHEN 'pg_catalog'::regnamespace THEN oprname::text
                ELSE format('OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname) END, a.attname), ' AND ' ORDER BY place)
        FROM pg_constraint c, unnest(conkey, confkey, conpfeqop) WITH ORDINALITY u(child, parent, operator, place),
             pg_attribute a, pg_attribute b, pg_operator o
        WHERE c.oid = k.oid AND (a.attrelid, a.attnum) = (conrelid, u.child) AND (b.attrelid, b.attnum) = (confrelid, u.parent)
          AND o.oid = u.operator) AS condition
    FROM foreign_keys k
),
-- The ways to find the tenant of the row \x01, through foreign keys that are never null. `key` is the first of them.
-- A table that lacks its listed column but has another likely one is left out, because the file may have a typing error.
derivations(oid, path, type, expression, key) AS (
    SELECT oid, ARRAY[oid], type, format(E'\x01.%I', tenant), NULL::oid FROM tenant_columns WHERE NOT is_derived
    UNION ALL
    SELECT c.oid, d.path || c.oid, d.type,
           format('(SELECT %s FROM %s %s WHERE %s)', replace(d.expression, E'\x01', alias), k.parent, alias,
                  replace(k.condition, E'\x02', alias)), k.oid
    FROM derivations d JOIN links k ON k.parent = d.oid JOIN tenant_columns c ON c.oid = k.child,
         concat('p', cardinality(d.path)) alias
    WHERE c.is_derived AND c.oid <> ALL (d.path) AND cardinality(d.path) < 8 AND k.is_required AND NOT k.names_tenant
      AND (c.attnum IS NOT NULL OR NOT EXISTS (SELECT FROM foreign_keys WHERE child = c.oid AND names_tenant) AND NOT EXISTS (
          SELECT FROM columns WHERE attrelid = c.oid AND attname IN (SELECT tenant FROM named WHERE lower(tenant) <> 'id')))
)
