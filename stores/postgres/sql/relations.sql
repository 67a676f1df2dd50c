-- What is installed on the listed tables ($1, with the tenant columns $2), on their partitions,
-- and on any other table. Partitions come before their parents. Each table costs a few index lookups.
WITH listed AS MATERIALIZED (
    SELECT attrelid AS root, attname, place::integer - 1 AS place,
           convert_to(attname, getdatabaseencoding()) || '\x00'::bytea AS arguments
    FROM unnest($1::text[], $2::text[]) WITH ORDINALITY file (name, tenant, place)
    JOIN pg_attribute ON attrelid = to_regclass(name) AND attname = tenant
), ours AS MATERIALIZED (
    SELECT array_agg(oid) FILTER (WHERE proname IN ('log_change', 'refuse_truncate')) AS trigger_functions,
           array_agg(oid) FILTER (WHERE proname = 'slot') AS slot_functions,
           '{annulus_enter, annulus_allow, annulus_allow_forced}'::name[] AS policy_names
    FROM pg_proc WHERE pronamespace = to_regnamespace('annulus')
)
SELECT json_build_object(
    'name', c.oid::regclass,
    'root', (SELECT ARRAY[nspname, relname] FROM pg_class r JOIN pg_namespace n ON n.oid = relnamespace
             WHERE r.oid = coalesce(pg_partition_root(c.oid), c.oid)),
    'listed', place,
    'is_partition', relispartition,
    'is_leaf', relkind <> 'p',
    'is_owned', pg_has_role(relowner, 'USAGE'),
    'was_guarded', triggers.reading_tenant > 0,
    'is_guarded', triggers.on_rows = 3 AND triggers.on_truncate = 1,
    'has_row_triggers', triggers.on_rows = 3,
    'has_old_triggers', triggers.old > 0,
    'is_indexed', indexes.usable > 0,
    'is_enforced', relrowsecurity AND policies.enforcing > 0 AND (relforcerowsecurity OR policies.others > 0 OR policies.allowing = 0),
    'triggers', coalesce(triggers.own, '{}'),
    'indexes', coalesce(indexes.own, '{}'),
    'invalid_indexes', coalesce(indexes.invalid, '{}'),
    'policies', coalesce(policies.own, '{}'),
    'has_user_policies', policies.others > 0,
    'row_security', relrowsecurity,
    'forced', relforcerowsecurity
)::text
FROM ours, pg_class c
LEFT JOIN listed ON root = coalesce(pg_partition_root(c.oid), c.oid),
LATERAL (SELECT ARRAY(
    SELECT objid FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = c.oid
        AND refobjsubid = (SELECT attnum FROM pg_attribute a WHERE attrelid = c.oid AND a.attname = listed.attname)
) AS on_tenant OFFSET 0) dependents,
LATERAL (
    SELECT count(*) AS found, count(*) FILTER (WHERE oid = ANY (on_tenant)) AS reading_tenant,
           count(*) FILTER (WHERE tgenabled = 'A' AND tgargs = arguments) AS on_rows,
           count(*) FILTER (WHERE tgenabled = 'A' AND tgnargs = 0) AS on_truncate,
           count(*) FILTER (WHERE tgnargs > 0 AND tgparentid = 0 AND NOT EXISTS (
               SELECT FROM pg_depend WHERE (classid, objid) = ('pg_trigger'::regclass, t.oid)
                   AND refobjid = to_regproc('annulus.admitted') OFFSET 0)) AS old,
           array_agg(tgname) FILTER (WHERE tgparentid = 0) AS own
    FROM (SELECT * FROM pg_trigger WHERE tgrelid = c.oid OFFSET 0) t WHERE tgfoid = ANY (trigger_functions)
) triggers,
LATERAL (
    SELECT count(*) AS found, count(*) FILTER (WHERE indisvalid AND indexrelid = ANY (on_tenant)) AS usable,
           array_agg(indexrelid::regclass) FILTER (WHERE NOT attached) AS own,
           array_agg(indexrelid::regclass) FILTER (WHERE NOT attached AND NOT indisvalid) AS invalid
    FROM pg_index, LATERAL (SELECT relispartition AS attached FROM pg_class WHERE oid = indexrelid OFFSET 0) kind
    WHERE indrelid = c.oid AND indnatts = 1 AND indpred IS NULL AND NOT indisunique AND slot_functions && ARRAY(
        SELECT refobjid FROM pg_depend WHERE (classid, objid) = ('pg_class'::regclass, indexrelid) AND refclassid::regclass::text = 'pg_proc')
) indexes,
LATERAL (
    SELECT count(*) FILTER (WHERE polname = 'annulus_enter' AND oid = ANY (on_tenant)) AS enforcing,
           count(*) FILTER (WHERE starts_with(polname, 'annulus_allow')) AS allowing,
           count(*) FILTER (WHERE polname <> ALL (policy_names)) AS others,
           array_agg(polname) FILTER (WHERE polname = ANY (policy_names)) AS own
    FROM pg_policy WHERE polrelid = c.oid
) policies
WHERE relkind IN ('r', 'p') AND relpersistence <> 't'
  AND (root IS NOT NULL OR triggers.found > 0 OR indexes.found > 0 OR policies.own IS NOT NULL)
ORDER BY place, (SELECT count(*) FROM pg_partition_ancestors(c.oid)) DESC, relname
