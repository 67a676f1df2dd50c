-- Each listed table as JSON, or why it cannot be used and the fix, and whether repairs.sql has a better fix.
SELECT json_build_object(
    'schema', t.schema, 'name', t.name, 'tenant', t.tenant, 'tenant_type', overload.name,
    'partitioned', t.relkind = 'p',
    'leaves', ARRAY(
        SELECT json_build_object('name', m.oid::regclass, 'file', relfilenode::bigint, 'attachments', ARRAY(
            SELECT xmin::text FROM pg_inherits
            WHERE inhrelid = ANY (ARRAY(SELECT pg_partition_ancestors(m.oid)::oid)) ORDER BY 1))
        FROM moving m, LATERAL (SELECT * FROM pg_class WHERE oid = m.oid OFFSET 0) c
        WHERE m.root = t.oid AND c.relkind = 'r' ORDER BY m.oid::regclass::text COLLATE "C"),
    -- annulus.log_change has the same expression.
    'key_shape', (
        SELECT concat(split_part(pg_get_indexdef(indexrelid), ' USING ', -1),
                      ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = indexrelid ORDER BY attnum))
        FROM pg_index WHERE indrelid = t.oid AND indisprimary),
    'columns', ARRAY(
        SELECT json_build_object('name', attname, 'generated', attgenerated <> '',
            'is_key', attgenerated <> '' AND EXISTS (
                SELECT FROM pg_constraint k
                WHERE conrelid = t.oid AND contype IN ('p', 'f') AND attnum = ANY (conkey)
                   OR confrelid = t.oid AND attnum = ANY (confkey)),
            'xml', CASE WHEN (t.oid, attname) IN (SELECT root, attname FROM column_types WHERE type = 'xml'::regtype) THEN (
                SELECT coalesce(max(CASE type WHEN 'xml'::regtype THEN 'value' WHEN 'xml[]'::regtype THEN 'array' END), 'nested')
                FROM column_types x WHERE (x.root, x.attname) = (t.oid, c.attname) AND is_base) END)
        FROM columns c WHERE attrelid = t.oid ORDER BY attname),
    'primary_key', ARRAY(
        SELECT json_build_object(
            'name', a.attname, 'type_sql', format_type(a.atttypid, a.atttypmod),
            'equals', (
                SELECT format('OPERATOR(%s.%s)', o.oprnamespace::regnamespace, o.oprname)
                FROM pg_opclass c
                JOIN pg_amop m ON (m.amopfamily, m.amoplefttype, m.amoprighttype) = (c.opcfamily, c.opcintype, c.opcintype)
                JOIN pg_operator o ON o.oid = m.amopopr
                WHERE c.oid = i.indclass[k] ORDER BY o.oprname <> '=', m.amopstrategy <> 3 LIMIT 1),
            'order', (
                SELECT json_build_object('type_sql', format_type(c.opcintype, -1),
                    'at_least', max(sql) FILTER (WHERE amopstrategy = 4), 'at_most', max(sql) FILTER (WHERE amopstrategy = 2))
                FROM pg_opclass c
                JOIN pg_amop m ON (m.amopfamily, m.amoplefttype, m.amoprighttype) = (c.opcfamily, c.opcintype, c.opcintype)
                JOIN pg_operator o ON o.oid = m.amopopr,
                format('OPERATOR(%s.%s)', o.oprnamespace::regnamespace, o.oprname) sql
                WHERE c.oid = i.indclass[k] AND c.opcmethod = (SELECT oid FROM pg_am WHERE amname = 'btree')
                  AND EXISTS (SELECT FROM pg_type WHERE oid = c.opcintype AND typtype = 'b' AND typarray <> 0 AND typcategory <> 'A')
                GROUP BY c.opcintype))
        FROM pg_index i, generate_series(0, i.indnkeyatts - 1) k, pg_attribute a
        WHERE i.indrelid = t.oid AND i.indisprimary AND a.attrelid = t.oid AND a.attnum = i.indkey[k]
        ORDER BY k)
    )::text,
    CASE
        WHEN t.oid IS NULL THEN ARRAY[
            format('table %s does not exist in database %I', t.label, current_database()),
            'create it, or correct its `schema` and `name` in the tables file. Names are case-sensitive']
        WHEN t.relkind NOT IN ('r', 'p') THEN ARRAY[
            format('%s is not an ordinary or partitioned table', t.label),
            'list the tables that store its rows instead']
        WHEN t.relispartition THEN ARRAY[
            format('table %s is a partition', t.label),
            format('list %s instead', pg_partition_root(t.oid))]
        WHEN tenant.attname IS NULL THEN ARRAY[
            format('table %s has no column %I', t.label, t.tenant),
            'add the column and fill it, or correct `tenant` in the tables file. With a NOT NULL foreign key to a sharded table, '
            'it gets a fix that adds the column']
        -- Equal citext, char(n) or numeric values can differ in their text, and so in their slot.
        WHEN overload.name IS NULL THEN ARRAY[
            format('tenant column %s.%I has type %s, expected smallint, integer, bigint, uuid, text or varchar',
                   t.label, t.tenant, format_type(tenant.atttypid, tenant.atttypmod)),
            'change its type, or choose another tenant column']
    END,
    CASE WHEN tenant.attname IS NULL THEN t.oid IN (SELECT oid FROM derivations) END IS TRUE
FROM named t
LEFT JOIN columns tenant ON tenant.attrelid = t.oid AND tenant.is_tenant AND tenant.depth = 0
LEFT JOIN (
    column_types base JOIN (
        VALUES ('int2'::regtype, 'bigint'), ('int4', 'bigint'), ('int8', 'bigint'), ('uuid', 'uuid'),
               ('text', 'text'), ('varchar', 'text')
    ) overload(type, name) ON overload.type = base.type
) ON base.root = t.oid AND base.attname = t.tenant AND base.is_base
WHERE t.tenant IS NOT NULL
ORDER BY t.place
