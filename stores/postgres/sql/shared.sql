-- Refuses a write to a shared table that would leave the shards different. The argument names the publication, if
-- there is one. It starts with * for a table that each shard may change on its own.
CREATE OR REPLACE FUNCTION annulus.check_shared_write() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    root regclass := coalesce(pg_partition_root(TG_RELID), TG_RELID::regclass);
    publication text := ltrim(TG_ARGV[0], '*');
    action text := CASE TG_OP WHEN 'INSERT' THEN 'insert into' WHEN 'DELETE' THEN 'delete from' ELSE lower(TG_OP) END;
    every_shard boolean := coalesce(current_setting('annulus.every_shard', true) = 'on', false);
    -- The triggers fire in every session, but only a subscription's worker writes without a statement.
    is_replicating boolean := current_setting('session_replication_role') = 'replica' AND current_query() IS NULL;
    -- A visit to all tenants deletes a shared row on every shard, and the foreign keys' actions may update others.
    runs_everywhere boolean := TG_OP <> 'INSERT' AND (every_shard
        OR current_setting('annulus.visiting', true) = 'on' AND (TG_OP = 'DELETE' OR pg_trigger_depth() > 1));
    comparison text;
    changes_key boolean := true;
    link record;
    is_in_use boolean;
BEGIN
    IF is_replicating AND TG_OP IN ('UPDATE', 'DELETE') THEN
        -- A replicated change fires no foreign key. One that this shard has made itself finds no row, and never gets here.
        FOR link IN
            SELECT conrelid::regclass AS child,
                   string_agg(format('($1).%I OPERATOR(%s.%s) c.%I', p.attname, oprnamespace::regnamespace, oprname, c.attname), ' AND ') AS matches,
                   string_agg(CASE p.attgenerated WHEN ''
                       THEN format('ROW(($1).%1$I)::text <> ROW(($2).%1$I)::text', p.attname) ELSE 'false' END, ' OR ') AS changes
            FROM pg_constraint k, unnest(conkey, confkey, conpfeqop) u(child, parent, operator), pg_attribute c, pg_attribute p, pg_operator o
            WHERE k.oid IN (SELECT tgconstraint FROM pg_trigger WHERE tgrelid = TG_RELID) AND confrelid = TG_RELID
              AND (c.attrelid, c.attnum, p.attrelid, p.attnum, o.oid) = (conrelid, u.child, confrelid, u.parent, u.operator)
              AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE conrelid IN (srrelid, pg_partition_root(srrelid)))
            GROUP BY k.oid, conrelid
        LOOP
            IF TG_OP = 'UPDATE' THEN
                EXECUTE 'SELECT ' || link.changes INTO changes_key USING OLD, NEW;
                CONTINUE WHEN NOT changes_key;
            END IF;
            -- No visit reaches a shard without slots.
            PERFORM set_config('annulus.entered', ',' || string_agg(slot::text, ',') || ',', true)
            FROM annulus.slots WHERE state IN ('serving', 'fenced') HAVING count(*) > 0;
            EXIT WHEN NOT FOUND;
            EXECUTE format('SELECT EXISTS (SELECT FROM %s c WHERE %s)', link.child, link.matches) INTO is_in_use USING OLD;
            IF is_in_use THEN
                RAISE foreign_key_violation USING
                    MESSAGE = format('the writer has deleted a row of the shared table %s or changed its key, but rows of %s here point to it', root, link.child),
                    HINT = 'Run the same statement on this shard, after SELECT annulus.enter_all() and SET LOCAL annulus.every_shard = on. Replication then continues.';
            END IF;
        END LOOP;
    ELSIF is_replicating OR runs_everywhere THEN
        NULL;
    ELSIF EXISTS (SELECT FROM pg_subscription_rel WHERE root = coalesce(pg_partition_root(srrelid), srrelid::regclass)) THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('cannot %s the shared table %s here: this shard subscribes to it, so no other shard would get the write', action, root),
            HINT = 'Connect to the writer of the shared tables.' || CASE TG_OP WHEN 'INSERT' THEN ''
                ELSE ' If you run this statement on every shard, first run SET LOCAL annulus.every_shard = on.' END;
    ELSIF NOT every_shard AND NOT starts_with(TG_ARGV[0], '*')
        AND EXISTS (SELECT FROM annulus.member, annulus.slots WHERE state <> 'serving' OR tracking)
        AND NOT EXISTS (SELECT FROM pg_publication, pg_get_publication_tables(pubname::text)
                        WHERE publication IN (pubname, '') AND root = coalesce(pg_partition_root(relid), relid::regclass)) THEN
        RAISE insufficient_privilege USING
            MESSAGE = format('cannot %s the shared table %s on one shard: it is not replicated, so no other shard would get the write', action, root),
            HINT = 'Replicate the table, or use `annulus postgres migrate`. If you run this statement on every shard, first run SET LOCAL annulus.every_shard = on.';
    ELSIF TG_OP IN ('UPDATE', 'DELETE') THEN
        -- A subscriber checks no foreign key, so the rows of its unpublished tables would point to nothing.
        WITH published AS MATERIALIZED (
            SELECT coalesce(pg_partition_root(relid), relid::regclass) AS name
            FROM pg_publication, pg_get_publication_tables(pubname::text) WHERE pubname = publication)
        SELECT string_agg(DISTINCT CASE attgenerated WHEN ''
                   THEN format('ROW(($1).%1$I)::text <> ROW(($2).%1$I)::text', attname) ELSE 'false' END, ' OR ')
        INTO comparison
        FROM pg_trigger JOIN pg_constraint k ON k.oid = tgconstraint AND confrelid = tgrelid
        JOIN pg_attribute ON attrelid = confrelid AND attnum = ANY (confkey)
        WHERE tgrelid = TG_RELID AND root IN (TABLE published)
          AND coalesce(pg_partition_root(conrelid), conrelid::regclass) NOT IN (TABLE published);
        IF comparison IS NOT NULL AND TG_OP = 'UPDATE' THEN
            EXECUTE 'SELECT ' || comparison INTO changes_key USING OLD, NEW;
        END IF;
        IF comparison IS NOT NULL AND changes_key THEN
            RAISE insufficient_privilege USING
                MESSAGE = format('cannot %s the shared table %s on its writer alone: rows on other shards may point to it',
                                 CASE TG_OP WHEN 'DELETE' THEN 'delete a row of' ELSE 'change a key of' END, root),
                HINT = 'Run the statement on every shard, after SELECT annulus.enter_all()'
                    || CASE TG_OP WHEN 'DELETE' THEN '.' ELSE ' and SET LOCAL annulus.every_shard = on.' END;
        END IF;
    END IF;
    IF TG_OP = 'DELETE' THEN
        RETURN OLD;
    END IF;
    RETURN NEW;
END $$;
