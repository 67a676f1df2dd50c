-- The foreign keys from sharded tables to reference tables. Each is JSON with the fields of `Reference`.
SELECT json_build_object(
    'place', n.place, 'name', k.conname, 'parent', k.parent, 'columns', child_columns,
    'is_lockable', has_any_column_privilege(k.parent, 'UPDATE'),
    'key', ARRAY(
        SELECT json_build_object('child', quote_ident(a.attname), 'parent', quote_ident(b.attname),
            'type_sql', format_type(b.atttypid, b.atttypmod),
            'matches', (SELECT format('OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname) FROM pg_operator WHERE oid = u.matches),
            'equals', (SELECT format('OPERATOR(%s.%s)', oprnamespace::regnamespace, oprname) FROM pg_operator WHERE oid = u.equals))
        FROM pg_constraint c, unnest(conkey, confkey, conpfeqop, conppeqop) u(child, parent, matches, equals),
             pg_attribute a, pg_attribute b
        WHERE c.oid = k.oid AND (a.attrelid, a.attnum) = (conrelid, u.child) AND (b.attrelid, b.attnum) = (confrelid, u.parent))
    )::text
FROM foreign_keys k JOIN moving m ON m.oid = k.child JOIN named n ON n.oid = m.root
WHERE to_reference ORDER BY n.place, k.conname
