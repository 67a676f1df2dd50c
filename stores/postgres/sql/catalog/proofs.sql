-- The foreign keys that prove that related rows share a tenant, if PostgreSQL may have validated them on only
-- some rows: its check obeys forced row security. Each has a condition on `child` that matches a violation.
SELECT n.place, k.child::text AS relation, quote_ident(k.conname) AS name, k.parent::text,
       concat(k.oid, '/', (SELECT xmin FROM pg_constraint WHERE oid = k.oid)) AS version,
       format('num_nulls(%s) = 0 AND NOT EXISTS (SELECT FROM %s parent WHERE %s)', child_columns, k.parent, (
           SELECT replace(replace(condition, E'\x01', 'child'), E'\x02', 'parent') FROM links WHERE oid = k.oid)) AS condition
FROM proofs k JOIN moving m ON m.oid = k.child JOIN named n ON n.oid = m.root
WHERE k.convalidated AND EXISTS (SELECT FROM pg_class WHERE oid IN (k.child, k.parent) AND relrowsecurity AND relforcerowsecurity)
ORDER BY 1, 2, 3
