-- The requirements that one member fails on its own, each as a message and a fix. repairs.sql has the others.
SELECT format('tenant column %s.%I is generated, so triggers cannot always read it', root::regclass, attname),
       'make it an ordinary column that the application sets'
FROM columns WHERE depth = 0 AND is_tenant AND attgenerated <> ''

UNION
SELECT format('column %s.%I holds values of type %s, which identify objects on this server only',
              root::regclass, attname, type::regtype),
       'store large objects as bytea, and the names of other objects as text'
FROM column_types
WHERE type = ANY ('{oid, regclass, regcollation, regnamespace, regoper, regoperator, regproc, regprocedure,
                    regrole, regtype}'::regtype[])

UNION
SELECT format('partition %s is a foreign table', oid::regclass), 'detach it, or store its rows on this server'
FROM moving JOIN pg_class USING (oid) WHERE relkind = 'f'

UNION
SELECT format('table %s inherits from %s, and a primary key does not span inherited tables',
              inhrelid::regclass, inhparent::regclass),
       'use declarative partitioning, or separate tables'
FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid
WHERE NOT c.relispartition AND ARRAY[inhrelid, inhparent] && ARRAY(SELECT oid FROM moving)

UNION
SELECT format('a logical replication subscription writes to %s, and a fence cannot stop it', srrelid::regclass),
       'remove the table from the subscription'
FROM moving m JOIN pg_subscription_rel ON srrelid = m.oid

UNION
-- A trigger checks a deferrable constraint, and the mover's writes fire none. Within one tenant,
-- the source has already checked it.
SELECT format('constraint %I on %s is deferrable and spans tenants, so a move could violate it unnoticed',
              conname, conrelid::regclass),
       format('recreate it as NOT DEFERRABLE, or add %I to it', attname)
FROM columns JOIN pg_constraint ON conrelid = attrelid
WHERE is_tenant AND contype IN ('p', 'u', 'x') AND condeferrable AND conparentid = 0 AND NOT EXISTS (
    SELECT FROM unnest(conkey, conexclop) k(number, operator)
    WHERE k.number = attnum AND coalesce((SELECT oprname = '=' FROM pg_operator WHERE oid = k.operator), true))

UNION
-- The table of tenants usually calls its tenant column `id`, which says nothing about other tables.
SELECT format('table %s has the tenant column %I but is not listed, so its rows would stay behind', c.oid::regclass, attname),
       'add it to the tables file: as a [[table]] to move its rows, or as a [[reference]] or [[local]] to leave them'
FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
WHERE attname = ANY (ARRAY(SELECT tenant FROM named WHERE lower(tenant) <> 'id'))
  AND relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't'
  AND relnamespace::regnamespace::text NOT IN ('annulus', 'pg_catalog', 'information_schema')
  AND NOT EXISTS (SELECT FROM named WHERE oid = c.oid)

UNION
SELECT format('foreign key %I points from %s, whose rows would stay behind, to %s', conname, child, parent),
       format('list %s as a [[table]] with tenant = %s, or drop the foreign key', child, to_json(
           CASE WHEN names_tenant AND child_columns NOT LIKE '%,%' THEN trim(child_columns, '"')
                WHEN lower(parent_tenant) = 'id' THEN 'tenant_id' ELSE parent_tenant::text END))
FROM foreign_keys WHERE child_tenant IS NULL

UNION
SELECT format('foreign key %I points from %s to %s, whose rows would stay behind', conname, child, parent),
       format('list %s as a [[table]], or as a [[reference]] if every member has all of its rows', parent)
FROM foreign_keys WHERE parent_tenant IS NULL AND NOT to_reference

UNION
SELECT format('foreign key %I on %s can point to another tenant''s row in %s', conname, child, parent),
       'drop the foreign key, because two tenants can be on different members'
FROM foreign_keys WHERE child_tenant IS NOT NULL AND parent_tenant IS NOT NULL AND names_tenant AND NOT pairs_tenants

ORDER BY 1
