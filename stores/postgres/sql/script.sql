SET client_min_messages = warning;

-- Queries wait behind a statement that waits for a lock, so each attempt is short. The first lock blocks no query, and
-- makes autovacuum give up the tables.
CREATE PROCEDURE pg_temp.briefly(tables text, statements text) LANGUAGE plpgsql AS $$
BEGIN
    FOR attempt IN 1..120 LOOP
        BEGIN
            IF tables <> '' THEN
                SET LOCAL lock_timeout = '5s';
                EXECUTE format('LOCK TABLE %s IN SHARE UPDATE EXCLUSIVE MODE', tables);
            END IF;
            SET LOCAL lock_timeout = '100ms';
            EXECUTE statements;
            RETURN;
        EXCEPTION WHEN lock_not_available THEN
            PERFORM pg_sleep(0.4);
        END;
    END LOOP;
    RAISE 'a long transaction kept this waiting for a lock: %', statements;
END $$;

-- Enforcement would hide the rows.
CREATE PROCEDURE pg_temp.on_all_rows(code text) LANGUAGE plpgsql AS $$
BEGIN
    {see_all_rows}
    EXECUTE format('DO %L', 'BEGIN ' || code || ' END');
END $$;
