DECLARE
    -- The mover's role, its database, the tables that move, the reference and local tables, the reference
    -- tables that get triggers, and whether the file allows consumers of their changes.
    {declarations}
    item record;
    listed text;
BEGIN
    IF current_database() <> database THEN
        RAISE 'connected to the database %, expected %', current_database(), database;
    END IF;
    IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = mover) THEN
        EXECUTE format('CREATE ROLE %I LOGIN', mover);
    END IF;
    -- The mover sees every row, copies without firing triggers, and names blocking sessions. An administrator who
    -- is no superuser may be unable to grant one of these, or a hosted service may provide it in another way.
    FOR item IN
        SELECT statement FROM pg_roles, LATERAL (VALUES
            (rolinherit, format('ALTER ROLE %I INHERIT', mover)),
            (rolbypassrls OR rolsuper, format('ALTER ROLE %I BYPASSRLS', mover)),
            (has_parameter_privilege(mover, 'session_replication_role', 'SET'),
                format('GRANT SET ON PARAMETER session_replication_role TO %I', mover)),
            (pg_has_role(mover, 'pg_read_all_stats', 'USAGE'), format('GRANT pg_read_all_stats TO %I', mover)),
            (has_database_privilege(mover, database, 'CONNECT') AND has_database_privilege(mover, database, 'CREATE')
                AND has_database_privilege(mover, database, 'TEMPORARY'),
                format('GRANT CONNECT, CREATE, TEMPORARY ON DATABASE %I TO %I', database, mover)),
            (NOT has_consumers OR (SELECT bool_and(has_function_privilege(mover, p.oid, 'EXECUTE')) FROM pg_proc p
                                   WHERE proname IN ('pg_replication_origin_create', 'pg_replication_origin_session_setup')),
                format('GRANT EXECUTE ON FUNCTION pg_replication_origin_create(text), pg_replication_origin_session_setup TO %I', mover))
        ) grants(is_held, statement)
        WHERE rolname = mover AND NOT is_held
    LOOP
        BEGIN
            EXECUTE item.statement;
        EXCEPTION WHEN insufficient_privilege OR invalid_grant_operation THEN
            RAISE WARNING '% failed: %', item.statement, SQLERRM
                USING HINT = '`annulus postgres install` tests whether the role can do without it.';
        END;
    END LOOP;

    FOREACH listed IN ARRAY moving || staying LOOP
        IF to_regclass(listed) IS NULL THEN
            RAISE WARNING 'table % does not exist: run these grants again after creating it', listed;
        END IF;
    END LOOP;
    -- A change of owner needs a brief exclusive lock. If that times out, run the grants again.
    SET LOCAL lock_timeout = '500ms';
    FOR item IN
        SELECT c.oid::regclass AS name, relnamespace::regnamespace AS schema, rolname,
            root = ANY (moving) AS moves,
            relkind IN ('r', 'p') AND (root = ANY (shared) OR to_regclass(root) IN (
                SELECT coalesce(pg_partition_root(srrelid), srrelid::regclass) FROM pg_subscription_rel)) AS is_guarded,
            (SELECT min(quote_ident(attname)) FROM pg_constraint JOIN pg_attribute ON attrelid = confrelid AND attnum = confkey[1]
             WHERE confrelid = c.oid AND coalesce(pg_partition_root(conrelid), conrelid::regclass)
                 IN (SELECT to_regclass(unnest(moving)))) AS key,
            rolsuper
        FROM unnest(moving || staying) root
        JOIN pg_class c ON to_regclass(root) IN (c.oid, pg_partition_root(c.oid))
        JOIN pg_roles r ON r.oid = relowner
    LOOP
        IF NOT has_schema_privilege(mover, item.schema, 'USAGE') THEN
            EXECUTE format('GRANT USAGE ON SCHEMA %s TO %I', item.schema, mover);
        END IF;
        IF NOT item.moves THEN
            IF NOT has_table_privilege(mover, item.name, 'SELECT') THEN
                EXECUTE format('GRANT SELECT ON %s TO %I', item.name, mover);
            END IF;
            -- Locking a row needs this. The mover keeps the rows that moving ones point to from being deleted.
            IF item.key IS NOT NULL AND NOT has_any_column_privilege(mover, item.name, 'UPDATE') THEN
                EXECUTE format('GRANT UPDATE (%s) ON %s TO %I', item.key, item.name, mover);
            END IF;
            CONTINUE WHEN NOT item.is_guarded;
        END IF;
        -- Only an owner can add indexes and policies, or make a trigger fire always. Joining a superuser's role
        -- would make the mover a superuser, so it takes over such a table instead. Other roles keep their access.
        IF NOT has_schema_privilege(mover, item.schema, 'CREATE') THEN
            EXECUTE format('GRANT CREATE ON SCHEMA %s TO %I', item.schema, mover);
        END IF;
        CONTINUE WHEN pg_has_role(mover, item.rolname, 'USAGE');
        IF item.rolsuper THEN
            EXECUTE format('ALTER TABLE %s OWNER TO %I', item.name, mover);
            RAISE NOTICE 'changed the owner of % from the superuser % to %', item.name, item.rolname, mover;
            IF EXISTS (SELECT FROM pg_trigger JOIN pg_constraint ON conrelid = tgrelid
                       WHERE tgrelid = item.name AND NOT tgisinternal AND NOT starts_with(tgname, 'annulus_')
                           AND (confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd'))) THEN
                RAISE WARNING 'a cascade can now run the triggers of % as %: grant that role what they use', item.name, mover;
            END IF;
        ELSE
            EXECUTE format('GRANT %I TO %I', item.rolname, mover);
        END IF;
    END LOOP;

    -- The mover compares the ranges of sequences, and names the types of columns.
    FOR item IN
        SELECT format('GRANT SELECT ON SEQUENCE %s', seqrelid::regclass) AS statement
        FROM pg_sequence JOIN pg_class ON oid = seqrelid
        WHERE relpersistence <> 't' AND NOT has_table_privilege(mover, seqrelid, 'SELECT')
        UNION
        SELECT format('GRANT USAGE ON SCHEMA %s', relnamespace::regnamespace) FROM pg_class
        WHERE relkind = 'S' AND relpersistence <> 't' AND NOT has_schema_privilege(mover, relnamespace, 'USAGE')
        UNION
        SELECT format('GRANT USAGE ON SCHEMA %s', typnamespace::regnamespace)
        FROM unnest(moving) root JOIN pg_attribute ON attrelid = to_regclass(root) JOIN pg_type t ON t.oid = atttypid
        WHERE NOT has_schema_privilege(mover, typnamespace, 'USAGE')
    LOOP
        EXECUTE format('%s TO %I', item.statement, mover);
    END LOOP;

    -- A restore with --no-owner gives the annulus schema to the administrator.
    FOR item IN
        SELECT 'SCHEMA annulus' AS name, nspowner AS owner FROM pg_namespace WHERE nspname = 'annulus'
        UNION ALL
        SELECT 'TABLE ' || oid::regclass, relowner FROM pg_class
        WHERE relnamespace = to_regnamespace('annulus') AND relkind = 'r'
        UNION ALL
        SELECT 'FUNCTION ' || oid::regprocedure, proowner FROM pg_proc WHERE pronamespace = to_regnamespace('annulus')
    LOOP
        CONTINUE WHEN pg_get_userbyid(item.owner) = mover;
        EXECUTE format('ALTER %s OWNER TO %I', item.name, mover);
    END LOOP;
END
