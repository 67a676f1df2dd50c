-- The privileges that the mover lacks, apart from those that depend on the tables file's other keys.
SELECT 'the privileges of pg_read_all_stats, without which it cannot see that a standby lags'
WHERE NOT pg_has_role('pg_read_all_stats', 'USAGE')
UNION
SELECT format('%s on the database', privilege) FROM unnest('{CREATE, TEMPORARY}'::text[]) privilege
WHERE NOT has_database_privilege(current_database(), privilege)
UNION
SELECT format('the privileges of %s, which owns %s', relowner::regrole, min(oid::regclass::text))
FROM moving JOIN pg_class USING (oid) WHERE NOT pg_has_role(relowner, 'USAGE') GROUP BY relowner
UNION
SELECT format('%s on the schema %s', privilege, relnamespace::regnamespace)
FROM moving JOIN pg_class USING (oid), unnest('{CREATE, USAGE}'::text[]) privilege
WHERE NOT has_schema_privilege(relnamespace, privilege)
UNION
SELECT format('SELECT on %s', parent) FROM foreign_keys JOIN pg_class c ON c.oid = parent
WHERE to_reference AND NOT (has_table_privilege(parent, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE'))
UNION
SELECT format('BYPASSRLS, and %s has row security', min(oid::regclass::text))
FROM (SELECT oid FROM moving UNION SELECT parent FROM foreign_keys WHERE to_reference) used
WHERE row_security_active(oid) HAVING count(*) > 0
ORDER BY 1
