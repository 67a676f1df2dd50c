-- What row security on the tables $1 does not cover.
WITH tables AS (SELECT * FROM pg_class WHERE oid = ANY ($1::text[]::regclass[])),
exempt AS (SELECT * FROM pg_roles WHERE rolsuper OR rolbypassrls)
SELECT format('role %I bypasses row security, so it can read without annulus.enter', rolname)
FROM exempt WHERE rolcanlogin AND rolname <> current_user
UNION
SELECT format('role %s owns %s and is exempt from its row security, so it can read without annulus.enter',
    relowner::regrole, oid::regclass)
FROM tables WHERE relrowsecurity AND NOT relforcerowsecurity AND pg_get_userbyid(relowner) <> current_user
UNION
SELECT CASE v.relkind
    WHEN 'm' THEN format('materialized view %s keeps rows that have moved away. A restore cannot refresh it, unless its owner has BYPASSRLS',
        v.oid::regclass)
    ELSE format('view %1$s reads as %2$s, without annulus.enter: run ALTER VIEW %1$s SET (security_invoker)',
        v.oid::regclass, v.relowner::regrole) END
FROM tables t
JOIN pg_depend ON refclassid = 'pg_class'::regclass AND refobjid = t.oid AND classid = 'pg_rewrite'::regclass
JOIN pg_rewrite r ON r.oid = objid JOIN pg_class v ON v.oid = ev_class
WHERE v.relkind = 'm' OR v.relkind = 'v'
    AND (v.relowner IN (SELECT oid FROM exempt)
         OR t.relrowsecurity AND NOT t.relforcerowsecurity AND pg_has_role(v.relowner, t.relowner, 'USAGE'))
    AND NOT coalesce((SELECT option_value::boolean FROM pg_options_to_table(v.reloptions)
                      WHERE option_name = 'security_invoker'), false)
UNION
SELECT format('function %s runs as %s, so it can read without annulus.enter', oid::regprocedure, proowner::regrole)
FROM pg_proc WHERE prosecdef AND proowner IN (SELECT oid FROM exempt) AND pronamespace <> 'annulus'::regnamespace
ORDER BY 1
