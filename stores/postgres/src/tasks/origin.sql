-- Gives the session a replication origin, if the role may. Fails if all are in use.
-- An origin serves one session at a time, and each takes one of the few places that subscriptions need too.
DO $$
BEGIN
    IF current_setting('wal_level') <> 'logical' OR (
        SELECT NOT bool_and(has_function_privilege(oid, 'EXECUTE')) FROM pg_proc
        WHERE pronamespace = 'pg_catalog'::regnamespace
          AND proname IN ('pg_replication_origin_create', 'pg_replication_origin_session_setup')) THEN
        RETURN;
    END IF;
    FOR number IN 1..4 LOOP
        BEGIN
            PERFORM pg_replication_origin_create('annulus_' || number)
            WHERE NOT EXISTS (SELECT FROM pg_replication_origin WHERE roname = 'annulus_' || number);
            PERFORM pg_replication_origin_session_setup('annulus_' || number);
            PERFORM set_config('annulus.origin', 'on', false);
            RETURN;
        EXCEPTION WHEN object_in_use OR unique_violation THEN
        END;
    END LOOP;
    RAISE object_in_use USING MESSAGE = 'other tasks use all of the mover''s replication origins';
END $$
