-- The tables that the file does not mention, except extensions' tables and parts of other tables.
-- $1 and $2 are the schemas and the names of the listed ones.
SELECT c.oid::regclass::text
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'p') AND relpersistence <> 't'
  AND nspname NOT IN ('annulus', 'pg_catalog', 'information_schema')
  AND (nspname::text, relname::text) NOT IN (SELECT * FROM unnest($1::text[], $2::text[]))
  AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid)
  AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_class'::regclass, c.oid, 'e'))
ORDER BY 1
