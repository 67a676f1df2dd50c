-- What a member records. Only the mover writes these tables directly.
-- An upgrade runs this script during moves, so it must never rewrite or replace `versions` or `changes`:
-- an older snapshot would see them empty.

-- Empty until a first activation or a copy names this database.
CREATE TABLE IF NOT EXISTS annulus.member (
    cluster text NOT NULL,
    ring text NOT NULL,
    node text NOT NULL,
    singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton)
);

-- Has a row if the installation found data. Such a database serves every slot until it is named.
CREATE TABLE IF NOT EXISTS annulus.standalone (
    singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton)
);

-- The low fill factors make the planner use the primary keys of these small tables.
CREATE TABLE IF NOT EXISTS annulus.slots (
    slot integer PRIMARY KEY,
    state text NOT NULL DEFAULT 'absent'
        CHECK (state IN ('absent', 'staged', 'serving', 'fenced', 'retained')),
    tracking boolean NOT NULL DEFAULT false,
    token_generation bigint NOT NULL DEFAULT 0,
    token_counter bigint NOT NULL DEFAULT 0,
    activation_generation bigint,
    activation_counter bigint,
    to_node text,
    to_address text,
    epoch bigint,
    -- The token of the fence that completed a staged copy, or the position of an unfinished one.
    completed_by text,
    -- Whether this copy served beside the slot's owner. It may have writes that the owner lacks, so no
    -- task erases it until the ring is recovered.
    contested boolean NOT NULL DEFAULT false,
    -- The transaction that last made a copy serve.
    activated_by xid8
) WITH (fillfactor = 20);

-- Updating a row invalidates older snapshots of its slot: see annulus.snapshot_is_old.
-- This is a separate table because its rows must never be locked, or updated for a new token.
CREATE TABLE IF NOT EXISTS annulus.versions (
    slot integer PRIMARY KEY,
    version bigint NOT NULL DEFAULT 0
) WITH (fillfactor = 10);

-- The primary keys that were written in tracked slots. The ID only gives the table a replica identity.
-- A sequence would change the writer's lastval(), and random() the values after its setseed().
-- Negative slot numbers hold the mover's records of the partitions that it has copied.
CREATE TABLE IF NOT EXISTS annulus.changes (
    slot integer NOT NULL,
    id bigint DEFAULT uuid_hash_extended(gen_random_uuid(), 0),
    relation regclass NOT NULL,
    key text[] NOT NULL,
    PRIMARY KEY (slot, id)
) WITH (vacuum_truncate = false);

-- pg_dump reads every table and sequence. Only the change log has users' data: see readers.sql.
GRANT SELECT ON annulus.member, annulus.standalone, annulus.slots, annulus.versions TO PUBLIC;
GRANT SELECT ON ALL SEQUENCES IN SCHEMA annulus TO PUBLIC;

-- Default privileges may have opened a new log to other roles. The function below does not exist yet then.
DO $$
DECLARE
    role text;
BEGIN
    FOR role IN
        SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END FROM pg_class, aclexplode(relacl)
        WHERE oid = 'annulus.changes'::regclass AND grantee <> relowner AND to_regproc('annulus.lock_class') IS NULL
    LOOP
        EXECUTE format('REVOKE ALL ON annulus.changes FROM %s', role);
    END LOOP;
END $$;

INSERT INTO annulus.slots (slot)
SELECT generate_series(0, annulus.slot_count() - 1) EXCEPT SELECT slot FROM annulus.slots;
INSERT INTO annulus.versions (slot)
SELECT slot FROM annulus.slots EXCEPT SELECT slot FROM annulus.versions;

-- The first key of each slot's advisory lock: "ANNU" in ASCII. The second key is the slot.
CREATE OR REPLACE FUNCTION annulus.lock_class() RETURNS integer
LANGUAGE sql IMMUTABLE PARALLEL SAFE RETURN 1095650901;

-- Waits for the transactions in the slots, and keeps new ones out until the caller's ends.
-- New transactions queue behind the wait, so wait_ms limits it for all slots together.
CREATE OR REPLACE FUNCTION annulus.lock_slots(slots integer[], wait_ms integer DEFAULT 100)
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp SET lock_timeout = 0 AS $$
DECLARE
    deadline timestamptz := clock_timestamp() + wait_ms * interval '1 ms';
    left_ms integer;
    slot integer;
BEGIN
    FOR slot IN SELECT unnest(slots) ORDER BY 1 LOOP
        left_ms := greatest(1, 1000 * extract(epoch FROM deadline - clock_timestamp()));
        PERFORM set_config('lock_timeout', left_ms::text, true);
        PERFORM pg_advisory_xact_lock(annulus.lock_class(), slot);
    END LOOP;
END $$;

-- Only a change that restricts running transactions waits for them. An open transaction
-- therefore cannot delay an activation, an unfence or a cancellation.
CREATE OR REPLACE FUNCTION annulus.slot_changed() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF (OLD.state = 'serving' AND NEW.state <> 'serving') OR (NEW.tracking AND NOT OLD.tracking) THEN
        PERFORM annulus.lock_slots(ARRAY[NEW.slot]);
    ELSIF OLD.state = NEW.state OR (OLD.state = 'absent' AND NEW.state = 'serving') THEN
        RETURN NEW;
    END IF;
    IF OLD.state IN ('staged', 'retained') AND NEW.state = 'serving' THEN
        NEW.activated_by := pg_current_xact_id();
    END IF;
    UPDATE annulus.versions SET version = version + 1 WHERE slot = NEW.slot;
    RETURN NEW;
END $$;

-- Naming a database closes its absent slots, which accepted writes until then.
CREATE OR REPLACE FUNCTION annulus.member_named() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    closed integer[] := ARRAY(SELECT slot FROM annulus.slots WHERE state <> 'serving');
BEGIN
    PERFORM annulus.lock_slots(closed);
    UPDATE annulus.versions SET version = version + 1 WHERE slot = ANY (closed);
    DELETE FROM annulus.standalone;
    RETURN NULL;
END $$;

-- ALWAYS, because the mover's sessions turn ordinary triggers off.
DO $$
BEGIN
    IF NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'annulus.slots'::regclass) THEN
        CREATE TRIGGER changed BEFORE UPDATE OF state, tracking ON annulus.slots
            FOR EACH ROW EXECUTE FUNCTION annulus.slot_changed();
        CREATE TRIGGER named AFTER INSERT ON annulus.member
            FOR EACH ROW EXECUTE FUNCTION annulus.member_named();
    END IF;
    IF EXISTS (SELECT FROM pg_trigger WHERE tgenabled <> 'A'
               AND tgrelid IN ('annulus.slots'::regclass, 'annulus.member'::regclass)) THEN
        ALTER TABLE annulus.slots ENABLE ALWAYS TRIGGER changed;
        ALTER TABLE annulus.member ENABLE ALWAYS TRIGGER named;
    END IF;
END $$;
