-- The unmet requirements that SQL can correct, in the order in which it must run. Each has the fields of `Repair`.
-- `obstacle` selects the rows that would make its statements fail, and `advice` says what to do about them.
-- A repair cannot run until the tables in `needs` have the tenant column that another repair `provides`.
-- One with a `side_effect` changes more than `SCRIPT_START` in review.rs announces, so it is left to the operator.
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
        ARRAY['brief', name::text, format('ALTER TABLE %s DROP CONSTRAINT IF EXISTS annulus_not_null, '
            'ADD CONSTRAINT annulus_not_null CHECK (%I IS NOT NULL) NOT VALID;', name, tenant)],
        ARRAY['plain', '', format('ALTER TABLE %s VALIDATE CONSTRAINT annulus_not_null;', name)],
        ARRAY['brief', name::text, format('ALTER TABLE %1$s ALTER COLUMN %2$I SET NOT NULL; '
            'ALTER TABLE %1$s DROP CONSTRAINT annulus_not_null;', name, tenant)]) AS statements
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
                        AND (SELECT opcdefault FROM pg_opclass WHERE oid = i.indclass[place])) AS is_plain,
               -- Otherwise a primary key on the same columns could find two values equal that this index tells apart.
               bool_and((i.indcollation[place] = attcollation OR (SELECT collisdeterministic FROM pg_collation WHERE oid = attcollation))
                        AND (SELECT opcdefault OR opcname LIKE '%pattern_ops' FROM pg_opclass WHERE oid = i.indclass[place])) AS keeps_equality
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
-- The columns that a foreign key's SET NULL or SET DEFAULT overwrites, and the default that they then get.
resets AS (
    SELECT m.root, k.oid, k.conname, event, attname, attnotnull, CASE action WHEN 'd' THEN coalesce(
               (SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef WHERE (adrelid, adnum) = (attrelid, attnum)),
               (SELECT typdefault FROM pg_type WHERE oid = atttypid)) END AS value
    FROM moving m JOIN pg_constraint k ON k.conrelid = m.oid AND contype = 'f' AND conparentid = 0,
         LATERAL (VALUES ('delete', confdeltype, coalesce(confdelsetcols, conkey)), ('update', confupdtype, conkey)) events(event, action, numbers),
         pg_attribute
    WHERE action IN ('n', 'd') AND attrelid = k.conrelid AND attnum = ANY (numbers)
),
-- The foreign keys whose SET DEFAULT gives a row another parent.
reparents AS (
    SELECT oid, conname FROM resets GROUP BY oid, conname, event HAVING bool_and(value IS NOT NULL)
),
-- The columns that ON UPDATE CASCADE copies, each with the one that it copies to. A partition counts as its root.
cascades AS MATERIALIZED (
    SELECT coalesce(pg_partition_root(conrelid)::oid, conrelid) AS child, a.attname AS child_column, conname,
           coalesce(pg_partition_root(confrelid)::oid, confrelid) AS parent, b.attname AS parent_column, b.attnotnull
    FROM pg_constraint, unnest(conkey, confkey) u(child, parent), pg_attribute a, pg_attribute b
    WHERE confupdtype = 'c' AND conparentid = 0
      AND (a.attrelid, a.attnum) = (conrelid, u.child) AND (b.attrelid, b.attnum) = (confrelid, u.parent)
),
-- The columns whose updates change each table's tenant column, with the key that does it. The column itself has none.
origins(root, relation, attname, attnotnull, conname) AS (
    SELECT oid, oid, tenant, true, NULL::name FROM tables
    UNION
    SELECT o.root, c.parent, c.parent_column, c.attnotnull, coalesce(o.conname, c.conname)
    FROM origins o JOIN cascades c ON (c.child, c.child_column) = (o.relation, o.attname)
),
-- The application's triggers and rules. Only a trigger that runs before a row's insert or update has `code`.
hooks AS (
    SELECT m.root, m.oid::regclass AS relation, 'trigger' AS kind, tgname AS name, tgenabled AS mode, tgtype & 16 <> 0 AS on_update,
           CASE WHEN tgtype & 3 = 3 AND tgtype & 20 <> 0 THEN lower(prosrc || encode(tgargs, 'escape')) END AS code,
           tgname = 'fill_tenant' AND strpos(proname, '_fill') > 0 AS is_filler
    FROM moving m JOIN pg_trigger ON tgrelid = m.oid, LATERAL (SELECT * FROM pg_proc WHERE oid = tgfoid OFFSET 0) p
    WHERE (NOT tgisinternal OR tgenabled IN ('A', 'R')) AND pronamespace IS DISTINCT FROM to_regnamespace('annulus')
    UNION ALL
    SELECT m.root, m.oid::regclass, 'rule', rulename, ev_enabled, ev_type = '2', NULL, false
    FROM moving m JOIN pg_rewrite ON ev_class = m.oid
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
           || CASE WHEN attnotnull THEN '[]' ELSE jsonb_build_array(ARRAY[
               CASE WHEN EXISTS (SELECT FROM hooks h WHERE root = t.oid AND on_update AND mode = 'O' AND NOT is_filler)
                    THEN 'quietbackfill' ELSE 'backfill' END, name::text, format(
               'UPDATE %1$s c SET %2$I = %3$s WHERE c.%2$I IS NULL', name, tenant, replace(lookup, E'\x01', 'c'))]) || n.statements END,
           false, attnum IS NOT NULL,
           CASE WHEN attnotnull IS NOT TRUE THEN format('SELECT * FROM %s c WHERE %s IS NULL', name, replace(expression, E'\x01', 'c')) END,
           'some rows lead to no tenant. Give them a parent that has one',
           name::text, CASE WHEN (SELECT attnum IS NULL FROM tables WHERE oid = parent) THEN ARRAY[parent::text] END,
           (SELECT string_agg(effect, '. Also, ' ORDER BY effect) FROM (
               SELECT 'the fix would replace your trigger fill_tenant. Rename that' FROM hooks h
               WHERE root = t.oid AND h.name = 'fill_tenant' AND kind = 'trigger' AND NOT is_filler
               UNION
               SELECT format('the backfill would fire %s %I. Enable that in the ordinary way', kind, h.name) FROM hooks h
               WHERE root = t.oid AND on_update AND mode IN ('A', 'R') AND NOT is_filler
               UNION
               -- Triggers fire in the order of their names, and before a generated column is computed.
               SELECT format('the trigger would read %I before %s, and so miss the parent. Have the application set the tenant',
                             attname, coalesce('your trigger ' || quote_ident(h.name) || ' can set it', 'it is generated'))
               FROM pg_constraint k JOIN pg_attribute ON attrelid = conrelid AND pg_attribute.attnum = ANY (conkey)
               LEFT JOIN hooks h ON root = t.oid AND mode <> 'D' AND h.name > 'fill_tenant' AND strpos(code, lower(attname)) > 0
               WHERE k.oid = t.key AND (attgenerated <> '' OR h.name IS NOT NULL)
               UNION
               SELECT format('the SET DEFAULT of foreign key %I would give rows to the tenant of the default parent. Give it another action', conname)
               FROM reparents r WHERE r.oid = t.key
               UNION
               -- Unlike a foreign key, the trigger has only the privileges of the role that writes.
               SELECT format('the trigger would fail for role %s, which cannot read %s. Grant it SELECT', r.oid::regrole, f.parent)
               FROM pg_roles r, pg_class p
               WHERE p.oid = f.parent AND NOT starts_with(rolname, 'pg_') AND has_any_column_privilege(r.oid, t.oid, 'INSERT, UPDATE')
                 AND NOT (has_table_privilege(r.oid, p.oid, 'SELECT') AND has_schema_privilege(r.oid, p.relnamespace, 'USAGE'))
               UNION
               SELECT format('a write would fail if row security on %s hides the parent from the trigger. Have the application set the tenant', f.parent)
               FROM pg_class p WHERE p.oid = f.parent AND p.relrowsecurity
                 AND (SELECT bool_and(starts_with(polname, 'annulus_')) FROM pg_policy WHERE polrelid = p.oid) IS NOT TRUE
           ) effects(effect) WHERE t.attnotnull IS NOT TRUE)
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
           (SELECT format('foreign key %I can set it to NULL, so deleting a parent row or changing its key would fail. '
                          'Give that key another action', min(conname::text))
            FROM (SELECT conname FROM resets WHERE root = t.oid AND attname = t.tenant AND (value ~ '^[0-9'']') IS NOT TRUE
                  UNION
                  SELECT conname FROM origins o WHERE root = t.oid AND NOT o.attnotnull
                     AND (o.relation, o.attname) NOT IN (SELECT oid, tenant FROM moving)) keys
            HAVING count(*) > 0)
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
           NULL, CASE WHEN NOT k.is_required THEN ARRAY[name::text] END,
           CASE WHEN NOT k.keeps_equality THEN format('a primary key on (%s) could refuse values that the unique index %s tells apart. '
                                                      'Choose another key', k.columns, k.indexrelid::regclass) END
    FROM tables t LEFT JOIN LATERAL (
        SELECT * FROM unique_keys WHERE oid = t.oid AND will_be_required
        ORDER BY keeps_equality DESC, is_required DESC, is_free DESC, cardinality(numbers), columns LIMIT 1) k ON true,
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
           (SELECT string_agg(effect, '. Also, ' ORDER BY effect) FROM (
               SELECT 'its SET DEFAULT would fail for the rows of every tenant but that of the default parent. Give it another action'
               FROM reparents r WHERE r.oid = k.oid
               UNION
               SELECT 'it is not enforced, but the added key would be, and would keep a parent row from being deleted. Enforce it or drop it'
               WHERE (SELECT bool_and(tgenabled IN ('O', 'A')) FROM pg_trigger WHERE tgconstraint = k.oid) IS NOT TRUE
               UNION
               SELECT format('the action of foreign key %I changes the tenant in only one of the two tables, and would then fail. '
                             'Give that key another action', action.conname)
               FROM (VALUES (k.child, k.parent), (k.parent, k.child)) pair(near, far)
               JOIN moving own ON own.oid = near JOIN moving other ON other.oid = far, LATERAL (
                   SELECT r.conname FROM resets r
                   WHERE (r.root, r.attname) = (own.root, own.tenant) AND (value IS NOT NULL OR NOT r.attnotnull AND own.oid = k.parent)
                   UNION
                   SELECT o.conname FROM origins o WHERE o.root = own.root AND o.conname IS NOT NULL
                      AND (o.relation, o.attname) NOT IN (SELECT relation, attname FROM origins WHERE root = other.root)) action
           ) effects(effect))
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
           true, false, NULL, NULL, NULL, NULL,
           (SELECT format('publication %I would then include it, so its subscribers need the table', min(pubname::text))
            FROM pg_publication p
            WHERE puballtables OR p.oid IN (SELECT pnpubid FROM pg_publication_namespace WHERE pnnspid = relnamespace)
               OR p.oid IN (SELECT prpubid FROM pg_publication_rel WHERE prrelid = root)
            HAVING count(*) > 0)
    FROM moving JOIN pg_class USING (oid) WHERE relkind = 'r' AND relpersistence <> 'p'

    UNION ALL
    SELECT 15, format('%s %I on %s is enabled ALWAYS or REPLICA, so it would %s', kind, name, relation,
                      CASE kind WHEN 'rule' THEN 'rewrite the mover''s statements' ELSE 'fire for moved rows' END),
           jsonb_build_array(ARRAY['brief', relation::text, format('ALTER TABLE %s ENABLE %s %I;', relation, upper(kind), name)]),
           false, false, NULL, NULL, NULL, NULL,
           concat('as an ordinary ', kind, ', it would no longer fire with session_replication_role = replica',
                  CASE mode WHEN 'R' THEN ', and would start to fire for the application''s statements' END)
    FROM hooks WHERE mode IN ('A', 'R')
)
SELECT to_json(repairs)::text FROM repairs ORDER BY phase, message
