-- Changes with every catalog row that the requirements and the guard depend on. Temporary tables do not count.
WITH temporary AS MATERIALIZED (SELECT oid FROM pg_class WHERE relpersistence = 't')
SELECT concat_ws(' ', pg_postmaster_start_time(), count(*), sum(xmin::text::bigint)) FROM (
    SELECT xmin FROM pg_class WHERE relpersistence <> 't'
    UNION ALL SELECT xmin FROM pg_attribute WHERE attnum > 0 AND attrelid NOT IN (TABLE temporary)
    UNION ALL SELECT xmin FROM pg_attrdef WHERE adrelid NOT IN (TABLE temporary)
    UNION ALL SELECT xmin FROM pg_constraint WHERE conrelid NOT IN (TABLE temporary)
    UNION ALL SELECT xmin FROM pg_index WHERE indrelid NOT IN (TABLE temporary)
    UNION ALL SELECT xmin FROM pg_sequence WHERE seqrelid NOT IN (TABLE temporary)
    UNION ALL SELECT xmin FROM pg_type WHERE NOT pg_is_other_temp_schema(typnamespace)
    UNION ALL SELECT xmin FROM pg_namespace WHERE NOT pg_is_other_temp_schema(oid)
    UNION ALL SELECT xmin FROM pg_auth_members
    UNION ALL SELECT xmin FROM pg_collation
    UNION ALL SELECT xmin FROM pg_enum
    UNION ALL SELECT xmin FROM pg_inherits
    UNION ALL SELECT xmin FROM pg_operator
    UNION ALL SELECT xmin FROM pg_policy
    UNION ALL SELECT xmin FROM pg_proc
    UNION ALL SELECT xmin FROM pg_publication
    UNION ALL SELECT xmin FROM pg_publication_rel
    UNION ALL SELECT xmin FROM pg_rewrite
    UNION ALL SELECT xmin FROM pg_subscription_rel
    UNION ALL SELECT xmin FROM pg_trigger
) versions
