-- The unmet requirements that SQL can correct, in the order in which it must run. Each has the fields of `Repair`.
-- `obstacle` selects the rows that would make its statements fail, and `advice` says what to do about them.
-- A repair cannot run until the tables in `needs` have the tenant column that another repair `provides`.
-- One with a `side_effect` changes what the application's statements do, so it is left to the operator.
-- PostgreSQL cuts a name at 63 bytes, which would remove its hash. Casting a padded stem to `name` makes room for that.
, tables AS (
    SELECT DISTINCT ON (c.oid) c.oid, c.oid::regclass AS name, c.tenant, c.attnum, c.attnotnull, c.is_derived, c.mark,
           r.relname, r.relkind, r.relnamespace::regnamespace AS schema, r.relowner, d.type, d.key, cardinality(d.path) AS depth,
           CASE WHEN c.attnotnull OR d.oid IS NULL AND c.attnum IS NOT NULL THEN format(E'\x01.%I', c.tenant)
                ELSE d.expression END AS expression,
           format('%s.%I', r.relnamespace::regnamespace,
                  concat(substr(concat(repeat(' ', 19), left(r.relname, 40))::name, 20), '_fill_tenant_', left(md5(r.relname), 6))) AS function
    FROM tenant_columns c JOIN pg_class r USING (oid) LEFT JOIN derivations d USING (oid)
    ORDER BY c.oid, cardinality(d.path), (SELECT conname FROM pg_constraint WHERE oid = d.key)
),
-- A validated check spares SET NOT NULL its scan under an exclusive lock.
not_null AS (
    SELECT oid, jsonb_build_array(
        ARRAY['brief', name::text, format('ALTER TABLE %s DROP CONSTRAINT IF EXISTS tenant_not_null, '
            'ADD CONSTRAINT tenant_not_null CHECK (%I IS NOT NULL) NOT VALID;', name, tenant)],
        ARRAY['plain', '', format('ALTER TABLE %s VALIDATE CONSTRAINT tenant_not_null;', name)],
        ARRAY['brief', name::text, format('ALTER TABLE %1$s ALTER COLUMN %2$I SET NOT NULL; '
            'ALTER TABLE %1$s DROP CONSTRAINT tenant_not_null;', name, tenant)]) AS statements
    FROM tables
),
-- The trigger function for each foreign key that a derived column can follow.
fillers AS (
    SELECT DISTINCT t.oid, d.key, k.parent, lookup, format(
        'BEGIN IF NEW.%1$I IS NULL OR TG_OP = ''UPDATE'' AND ROW(%2$s) IS DISTINCT FROM ROW(%3$s) THEN NEW.%1$I := %4$s; '
        'END IF; RETURN NEW; END',
        t.tenant, replace(fields, E'\x01', 'NEW'), replace(fields, E'\x01', 'OLD'), replace(lookup, E'\x01', 'NEW')) AS body
    FROM tables t JOIN derivations d USING (oid) JOIN links k ON k.oid = d.key,
         format('(SELECT p.%I FROM %s p WHERE %s)', k.parent_tenant, k.parent, replace(k.condition, E'\x02', 'p')) lookup,
         LATERAL (SELECT string_agg(format(E'\x01.%I', attname), ', ' ORDER BY attname) FROM pg_constraint c, pg_attribute
                  WHERE c.oid = k.oid AND attrelid = conrelid AND attnum = ANY (conkey)) columns(fields)
),
-- The unique indexes that could stand for a primary key or be a foreign key's target.
unique_keys AS (
    SELECT t.oid, i.indexrelid, key.*,
           t.relkind = 'r' AND key.is_plain AND NOT i.indnullsnotdistinct AND NOT EXISTS (
               SELECT FROM pg_constraint WHERE conrelid = t.oid AND conindid = i.indexrelid AND contype <> 'f') AS is_free
    FROM tables t JOIN pg_index i ON i.indrelid = t.oid, LATERAL (
        SELECT string_agg(quote_ident(attname), ', ' ORDER BY place) AS columns, array_agg(attnum ORDER BY attnum) AS numbers,
               bool_and(attnotnull) AS is_required, bool_and(attnotnull OR attname = t.tenant) AS will_be_required,
               bool_and(i.indoption[place] = 0 AND i.indcollation[place] = attcollation
                        AND (SELECT opcdefault FROM pg_opclass WHERE oid = i.indclass[place])) AS is_plain
        FROM generate_series(0, i.indnkeyatts - 1) place JOIN pg_attribute ON attrelid = t.oid AND attnum = i.indkey[place]) key
    WHERE i.indisunique AND i.indisvalid AND i.indimmediate AND i.indpred IS NULL AND i.indexprs IS NULL
),
-- The rows of a foreign key whose tenants differ.
crossings AS (
    SELECT k.oid, format('SELECT c.* FROM %s c JOIN %s p ON %s WHERE %s IS DISTINCT FROM %s AND %4$s IS NOT NULL', k.child, k.parent,
               replace(replace(k.condition, E'\x01', 'c'), E'\x02', 'p'),
               replace(c.expression, E'\x01', 'c'), replace(p.expression, E'\x01', 'p')) AS rows,
           array_remove(ARRAY[CASE WHEN c.attnum IS NULL THEN c.name::text END, CASE WHEN p.attnum IS NULL THEN p.name::text END], NULL) AS needs
    FROM links k JOIN moving cm ON cm.oid = k.child JOIN tables c ON c.oid = cm.root
    JOIN moving pm ON pm.oid = k.parent JOIN tables p ON p.oid = pm.root
    WHERE c.expression IS NOT NULL AND p.expression IS NOT NULL
),
-- The columns that a foreign key's SET NULL or SET DEFAULT overwrites, and whether they then have a value.
resets AS (
    SELECT m.root, k.oid, k.conname, attname, action = 'd' AND atthasdef AS has_value
    FROM moving m JOIN pg_constraint k ON k.conrelid = m.oid AND contype = 'f' AND conparentid = 0,
         LATERAL (VALUES (confdeltype, coalesce(confdelsetcols, conkey)), (confupdtype, conkey)) event(action, numbers),
         pg_attribute
    WHERE action IN ('n', 'd') AND attrelid = k.conrelid AND attnum = ANY (numbers)
),
repairs(phase, message, statements, blocks_writes, is_additive, obstacle, advice, provides, needs, side_effect) AS (
    SELECT depth,
           format(CASE WHEN attnum IS NULL THEN 'table %s has no column %I, which a trigger can fill from %s'
                       ELSE 'table %s lacks the current trigger or NOT NULL for its column %I, which comes from %s' END, name, tenant, parent),
           CASE WHEN attnum IS NULL THEN jsonb_build_array(ARRAY['brief', name::text, format(
               'ALTER TABLE %1$s ADD COLUMN IF NOT EXISTS %2$I %3$s; COMMENT ON COLUMN %1$s.%2$I IS %4$L;', name, tenant, type, mark)])
               ELSE '[]' END
           || jsonb_build_array(ARRAY['brief', name::text, concat(
               format('CREATE OR REPLACE FUNCTION %s() RETURNS trigger LANGUAGE plpgsql AS %L; ', function, body),
               CASE WHEN has_schema_privilege(relowner, schema, 'CREATE')
                    THEN format('ALTER FUNCTION %s() OWNER TO %s; ', function, relowner::regrole) END,
               format('CREATE OR REPLACE TRIGGER fill_tenant BEFORE INSERT OR UPDATE ON %s FOR EACH ROW EXECUTE FUNCTION %s();', name, function))])
           || CASE WHEN attnotnull THEN '[]' ELSE jsonb_build_array(ARRAY['backfill', name::text, format(
               'UPDATE %1$s c SET %2$I = %3$s WHERE c.%2$I IS NULL', name, tenant, replace(lookup, E'\x01', 'c'))]) || n.statements END,
           false, true,
           CASE WHEN attnotnull IS NOT TRUE THEN format('SELECT * FROM %s c WHERE %s IS NULL', name, replace(expression, E'\x01', 'c')) END,
           'some rows lead to no tenant. Give them a parent that has one',
           name::text, CASE WHEN (SELECT attnum IS NULL FROM tables WHERE oid = parent) THEN ARRAY[parent::text] END, NULL
    FROM tables t JOIN fillers f USING (oid, key) JOIN not_null n USING (oid)
    WHERE attnotnull IS NOT TRUE OR NOT EXISTS (
        -- Versions differ in the names that they quote.
        SELECT FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid JOIN fillers any_key ON any_key.oid = tgrelid
        WHERE tgrelid = t.oid AND tgname = 'fill_tenant' AND tgenabled <> 'D' AND replace(prosrc, '"', '') = replace(any_key.body, '"', ''))

    UNION ALL
    SELECT 0, format('the trigger fill_tenant on %s has no NOT NULL foreign key left to fill %I from, so writes can fail', name, tenant),
           '[]', false, false, NULL,
           format('add such a key, or have the application set %I and run `DROP TRIGGER fill_tenant ON %s` on every shard', tenant, name),
           NULL, NULL, NULL
    FROM tables t WHERE is_derived AND attnotnull AND NOT EXISTS (
        SELECT FROM foreign_keys WHERE child = t.oid AND parent <> t.oid AND parent_tenant IS NOT NULL AND is_required AND NOT names_tenant)

    UNION ALL
    SELECT 0, format('tenant column %s.%I allows NULL, which belongs to no slot', name, tenant), n.statements, false, true,
           format('SELECT * FROM %s WHERE %I IS NULL', name, tenant),
           'some rows have no tenant. Give them one, or move them to a [[reference]] table', name::text, NULL,
           (SELECT format('foreign key %I sets it to NULL, so deleting a parent row or changing its key would fail. '
                          'Give that key another action', min(conname::text))
            FROM resets WHERE root = t.oid AND attname = t.tenant AND NOT has_value HAVING count(*) > 0)
    FROM tables t JOIN not_null n USING (oid)
    WHERE attnum IS NOT NULL AND key IS NULL AND (NOT attnotnull OR EXISTS (
        SELECT FROM pg_constraint WHERE conrelid = t.oid AND contype = 'n' AND conkey = ARRAY[attnum] AND NOT convalidated))

    UNION ALL
    SELECT 10, format('table %s has no primary key', name), CASE
               WHEN k.is_free THEN jsonb_build_array(ARRAY['brief', name::text, format('ALTER TABLE %s ADD PRIMARY KEY USING INDEX %I;',
                   name, (SELECT relname FROM pg_class WHERE oid = k.indexrelid))])
               WHEN k.oid IS NOT NULL AND relkind = 'r' THEN jsonb_build_array(
                   ARRAY['plain', '', format('DROP INDEX CONCURRENTLY IF EXISTS %s.%I;', schema, index)],
                   ARRAY['plain', '', format('CREATE UNIQUE INDEX CONCURRENTLY %I ON %s (%s);', index, name, k.columns)],
                   ARRAY['brief', name::text, format('ALTER TABLE %s ADD PRIMARY KEY USING INDEX %I;', name, index)])
               WHEN k.oid IS NOT NULL THEN jsonb_build_array(ARRAY['brief', name::text,
                   format('ALTER TABLE %s ADD PRIMARY KEY (%s);', name, k.columns)])
               WHEN relkind = 'r' THEN jsonb_build_array(ARRAY['brief', name::text,
                   format('ALTER TABLE %s ADD COLUMN annulus_row uuid DEFAULT gen_random_uuid() PRIMARY KEY;', name)])
               ELSE '[]' END,
           k.oid IS NULL OR relkind <> 'r', k.oid IS NOT NULL, NULL,
           format('add one with ALTER TABLE %s ADD PRIMARY KEY. It must include the partition key', name),
           NULL, CASE WHEN NOT k.is_required THEN ARRAY[name::text] END, NULL
    FROM tables t LEFT JOIN LATERAL (
        SELECT * FROM unique_keys WHERE oid = t.oid AND will_be_required
        ORDER BY is_required DESC, is_free DESC, cardinality(numbers), columns LIMIT 1) k ON true,
        concat(substr(concat(repeat(' ', 15), left(relname, 45))::name, 16), '_primary_', left(md5(relname), 6)) index
    WHERE NOT EXISTS (SELECT FROM pg_index WHERE indrelid = t.oid AND indisprimary)

    UNION ALL
    -- The fix keeps the application's foreign key, and adds one that proves that both rows share a
    -- tenant. The new key is deferred, so that the original's ON DELETE and ON UPDATE actions run first.
    SELECT 11, format('foreign key %I on %s can point to another tenant''s row in %s', conname, child, parent),
           CASE WHEN (SELECT NOT indisvalid FROM pg_index WHERE indexrelid = to_regclass(index_path)) AND p.relkind = 'r'
                THEN jsonb_build_array(ARRAY['once', '', format('DROP INDEX CONCURRENTLY IF EXISTS %s;', index_path)]) ELSE '[]' END
           || CASE WHEN has_index THEN '[]' ELSE jsonb_build_array(ARRAY['once', '', format(
               'CREATE UNIQUE INDEX %sIF NOT EXISTS %I ON %s (%I, %s);',
               CASE p.relkind WHEN 'r' THEN 'CONCURRENTLY ' END, index_name, parent, parent_tenant, parent_columns)]) END
           || CASE c.relkind WHEN 'r' THEN jsonb_build_array(
                   ARRAY['brief', concat(parent, ', ', child), addition || ' NOT VALID;'],
                   ARRAY['scan', '', format('ALTER TABLE %s VALIDATE CONSTRAINT %I;', child, key_name)])
               ELSE jsonb_build_array(ARRAY['scan', '', addition || ';']) END,
           c.relkind <> 'r' OR p.relkind <> 'r' AND NOT has_index, true, x.rows,
           'some rows do. Two tenants can be on different members, so drop the foreign key, or correct the rows', NULL, x.needs,
           (SELECT 'its SET DEFAULT would fail for the rows of every tenant but that of the default parent. Give it another action'
            FROM resets WHERE oid = k.oid HAVING bool_and(has_value))
    FROM foreign_keys k JOIN crossings x USING (oid) JOIN pg_class c ON c.oid = child JOIN pg_class p ON p.oid = parent,
         concat(substr(concat(repeat(' ', 14), left(p.relname, 45))::name, 15), '_tenant_',
                left(md5(p.relname || parent_columns), 6)) index_name,
         format('%s.%I', p.relnamespace::regnamespace, index_name) index_path,
         concat(substr(concat(repeat(' ', 14), left(c.relname, 45))::name, 15), '_tenant_', left(md5(conname), 6)) key_name,
         format('ALTER TABLE %1$s DROP CONSTRAINT IF EXISTS %2$I, ADD CONSTRAINT %2$I FOREIGN KEY (%3$I, %4$s) '
                'REFERENCES %5$s (%6$I, %7$s) DEFERRABLE INITIALLY DEFERRED',
                child, key_name, child_tenant, child_columns, parent, parent_tenant, parent_columns) addition,
         LATERAL (SELECT EXISTS (
             SELECT FROM unique_keys u JOIN tables t USING (oid),
                  LATERAL (SELECT confkey || t.attnum FROM pg_constraint WHERE oid = k.oid) wanted(numbers)
             WHERE u.oid = parent AND u.numbers @> wanted.numbers AND u.numbers <@ wanted.numbers)) found(has_index)
    WHERE NOT pairs_tenants AND NOT names_tenant AND NOT EXISTS (
        SELECT FROM foreign_keys proof
        WHERE proof.pairs_tenants AND (proof.child, proof.parent, proof.other_pairs) = (k.child, k.parent, k.other_pairs))

    UNION ALL
    SELECT 12, format('foreign key %I on %s is not validated, so older rows may point to another tenant''s', conname, child),
           jsonb_build_array(ARRAY['scan', '', format('ALTER TABLE %s VALIDATE CONSTRAINT %I;', child, conname)]), false, true,
           format('SELECT * FROM %s c WHERE num_nulls(%s) = 0 AND NOT EXISTS (SELECT FROM %s p WHERE %s)', child, child_columns, parent,
                  (SELECT replace(replace(condition, E'\x01', 'c'), E'\x02', 'p') FROM links WHERE oid = k.oid)),
           'some rows do. Correct them, or drop this foreign key and the one that it repeats', NULL, NULL, NULL
    FROM proofs k WHERE NOT convalidated

    UNION ALL
    SELECT 13, format('tenant column %s.%I has a nondeterministic collation, so equal tenants could have different slots',
                      root::regclass, attname),
           jsonb_build_array(ARRAY['brief', root::regclass::text, format('ALTER TABLE %s ALTER COLUMN %I TYPE %s COLLATE "default";',
               root::regclass, attname, format_type(atttypid, atttypmod))]), true, false, NULL, NULL, NULL, NULL,
           'with another collation, each spelling of a tenant would be a separate tenant, and a query for one would miss the others. '
           'Store one spelling for each tenant, and have the application use only that one. Then change the collation'
    FROM columns JOIN pg_collation c ON c.oid = attcollation WHERE depth = 0 AND is_tenant AND NOT collisdeterministic

    UNION ALL
    SELECT 14, format('table %s is unlogged, so a crash could erase a verified copy', oid::regclass),
           jsonb_build_array(ARRAY['brief', oid::regclass::text, format('ALTER TABLE %s SET LOGGED;', oid::regclass)]),
           true, false, NULL, NULL, NULL, NULL, NULL
    FROM moving JOIN pg_class USING (oid) WHERE relkind = 'r' AND relpersistence <> 'p'
)
SELECT to_json(repairs)::text FROM repairs ORDER BY phase, message
