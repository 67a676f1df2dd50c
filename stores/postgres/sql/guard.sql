-- What runs in the application's transactions.

-- Whether the slot has changed since this transaction's snapshot. The row version that a snapshot
-- sees names its updater in xmax, and pg_xact_status ignores snapshots. This writes nothing, so it
-- works in READ ONLY transactions, and a change that rolled back or crashed has no effect.
CREATE OR REPLACE FUNCTION annulus.snapshot_is_old(wanted integer) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    updater bigint;
    oldest bigint;
    distance bigint;
BEGIN
    SELECT xmax::text::bigint INTO updater FROM annulus.versions WHERE slot = wanted;
    IF NOT FOUND THEN
        -- Either the snapshot predates the installation, or only the schema was restored.
        RETURN pg_relation_size('annulus.versions') > 0;
    ELSIF updater = 0 THEN
        RETURN false;
    END IF;
    -- xmax has 32 bits and wraps around. In the upper half, it ended before the snapshot.
    oldest := pg_snapshot_xmin(pg_current_snapshot())::text::bigint;
    distance := (updater - oldest) & 4294967295;
    IF distance > 2147483647 THEN
        RETURN false;
    END IF;
    RETURN pg_xact_status((oldest + distance)::text::xid8) = 'committed';
END $$;

-- Fails with the error for a member's slot that does not serve.
CREATE OR REPLACE FUNCTION annulus.refuse(here annulus.slots) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    destination text := json_strip_nulls(json_build_object('slot', here.slot, 'epoch', nullif(here.epoch, 0),
        'node', nullif(here.to_node, ''), 'address', nullif(here.to_address, '')));
BEGIN
    IF here.state IN ('fenced', 'staged') THEN
        RAISE SQLSTATE 'AN002' USING MESSAGE = format('slot %s is sealed for a move', here.slot),
            DETAIL = destination, HINT = 'Retry the transaction shortly.';
    END IF;
    RAISE SQLSTATE 'AN001' USING MESSAGE = format('slot %s is not served here', here.slot), DETAIL = destination,
        HINT = 'Refresh the ring, and retry the transaction on the owner.' || CASE
            WHEN here.state = 'retained' AND pg_trigger_depth() > 0
            THEN ' If a change to a shared row led here, `annulus ring discard-retained` deletes the old rows.'
            ELSE '' END;
END $$;

-- Holds the slot until the transaction ends, or fails if it is not served here.
-- Returns whether annulus.log_change must see a write. `seen` is the snapshot of the application's statement.
-- The version is in the body, so that it goes back if an older release installs its guard again.
CREATE OR REPLACE FUNCTION annulus.admit(wanted integer, seen pg_snapshot, entering boolean)
RETURNS boolean LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
-- Guard version 3.
DECLARE
    here annulus.slots;
    outdated boolean;
    action_depth integer := nullif(current_setting('annulus.action_depth', true), '');
BEGIN
    IF wanted IS NULL OR wanted < 0 OR wanted >= annulus.slot_count() THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('slot %s is not between 0 and %s', coalesce(wanted::text, 'NULL'), annulus.slot_count() - 1),
            HINT = 'Call annulus.enter(annulus.slot(TENANT)), with a tenant that is not null.';
    END IF;
    -- A replica of all tables has a copy of the shard's records, which is always behind.
    IF entering OR current_setting('session_replication_role') = 'replica' THEN
        IF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'annulus.slots'::regclass) THEN
            IF current_setting('session_replication_role') = 'replica' AND NOT entering THEN
                RETURN false;
            END IF;
            RAISE object_not_in_prerequisite_state USING
                MESSAGE = 'annulus.enter cannot run on a subscriber, which may not know that a slot has moved',
                HINT = 'Connect to the shard.';
        END IF;
    END IF;
    -- The first form is cheaper, because PL/pgSQL evaluates it without starting a query.
    IF NOT pg_try_advisory_xact_lock_shared(annulus.lock_class(), wanted) THEN
        PERFORM pg_advisory_xact_lock_shared(annulus.lock_class(), wanted);
    END IF;
    SELECT * INTO here FROM annulus.slots WHERE slot = wanted;
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        outdated := annulus.snapshot_is_old(wanted);
    ELSE
        -- A statement that began before the activation may see an incomplete copy.
        -- The second test ignores an ID that a dump brought from another server.
        outdated := NOT pg_visible_in_snapshot(here.activated_by, seen)
            AND pg_visible_in_snapshot(here.activated_by, pg_current_snapshot());
    END IF;
    IF outdated THEN
        RAISE serialization_failure USING
            MESSAGE = format('slot %s changed after this transaction took its snapshot', wanted),
            HINT = 'Retry the transaction.';
    ELSIF here.state = 'serving' THEN
        IF action_depth IS NULL THEN
            RETURN here.tracking;
        ELSIF pg_trigger_depth() < action_depth THEN
            -- The statement that reached retained rows has ended.
            PERFORM set_config('annulus.action_depth', '', true), set_config('annulus.action_deleted', '', true);
        END IF;
        RETURN here.tracking OR pg_trigger_depth() >= action_depth;
    ELSIF NOT entering AND current_setting('application_name') = 'pg_restore'
        AND NOT has_table_privilege('public', 'annulus.slots', 'SELECT') THEN
        -- A parallel restore can create a table's triggers before it loads the partitions. Privileges come last.
        RETURN false;
    ELSIF here.state = 'retained' AND NOT here.contested AND NOT entering AND pg_trigger_depth() > 0 THEN
        -- annulus.check_action decides whether a foreign key makes this write.
        PERFORM set_config('annulus.action_depth', least(pg_trigger_depth(), action_depth)::text, true);
        RETURN true;
    ELSIF here.state IS NULL THEN
        -- A database from a schema dump, such as a replica or a test database, is no shard.
        IF NOT entering AND NOT EXISTS (SELECT FROM annulus.member) THEN
            RETURN false;
        END IF;
        RAISE SQLSTATE 'AN001' USING
            MESSAGE = format('slot %s is not served here: this database has no slot records', wanted),
            DETAIL = json_build_object('slot', wanted),
            HINT = 'To make a shard of a database from a schema dump, run `annulus postgres install`.';
    END IF;

    -- One query reads all three tables, because a first activation may have committed by now.
    CASE (SELECT CASE
            WHEN here.state <> 'absent' THEN 'closed'
            WHEN state = 'serving' THEN 'activated'
            WHEN EXISTS (SELECT FROM annulus.member) THEN 'closed'
            WHEN NOT entering OR EXISTS (SELECT FROM annulus.standalone) THEN 'open'
            ELSE 'empty' END
          FROM annulus.slots WHERE slot = wanted)
    WHEN 'open' THEN
        RETURN false;
    WHEN 'activated' THEN
        RETURN annulus.admit(wanted, seen, entering);
    WHEN 'empty' THEN
        RAISE SQLSTATE 'AN001' USING
            MESSAGE = format('slot %s is not served here: this database was installed empty and is in no ring yet', wanted),
            DETAIL = json_build_object('slot', wanted),
            HINT = 'Add it to a ring and run a mover. If it has data by now, run `annulus postgres install` again.';
    ELSE
        PERFORM annulus.refuse(here);
    END CASE;
END $$;

-- The results of annulus.admit for the entered slots, by slot number. The triggers use them in place of a call per row.
-- It is declared immutable so that PostgreSQL evaluates it once, as a statement writes its first row. The result ends
-- with that statement, and so before its locks. annulus.entered only says which slots are worth admitting.
CREATE OR REPLACE FUNCTION annulus.admitted() RETURNS boolean[]
LANGUAGE plpgsql IMMUTABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    entered integer[] := string_to_array(trim(current_setting('annulus.entered', true), ','), ',');
    tracked boolean[];
    slot integer;
BEGIN
    -- A table may have been altered since the last statement.
    IF current_setting('annulus.key_shape', true) <> '' THEN
        PERFORM set_config('annulus.key_shape', '', true);
    END IF;
    -- With many slots, a statement of one row would pay for all of them.
    IF cardinality(entered) BETWEEN 1 AND 8 AND pg_trigger_depth() = 0
        AND coalesce(current_setting('annulus.action_depth', true), '') = '' THEN
        FOREACH slot IN ARRAY entered LOOP
            tracked[slot] := annulus.admit(slot, pg_current_snapshot(), false);
        END LOOP;
    END IF;
    RETURN tracked;
END $$;

-- Applications omit `seen`. As a default, it is evaluated in their statement's snapshot.
-- annulus.entered lists slots as ",3,17,". It ends with the lock, also at ROLLBACK TO SAVEPOINT.
CREATE OR REPLACE FUNCTION annulus.enter(slot integer, seen pg_snapshot DEFAULT pg_current_snapshot())
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    entered text := coalesce(nullif(current_setting('annulus.entered', true), ''), ',');
    tracked boolean;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = 'annulus.enter cannot run on a standby, which may not know that a slot has moved',
            HINT = 'Connect to the primary.';
    END IF;
    tracked := annulus.admit(slot, seen, true);
    IF strpos(entered, ',' || slot::text || ',') = 0 THEN
        entered := set_config('annulus.entered', entered || slot::text || ',', true);
    END IF;
END $$;

-- Enters every slot of this member and returns them, for reports and backfills. A shard that has yet to join has none.
CREATE OR REPLACE FUNCTION annulus.enter_all(seen pg_snapshot DEFAULT pg_current_snapshot())
RETURNS integer[] LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    owned integer[] := ARRAY(
        SELECT slot FROM generate_series(0, annulus.slot_count() - 1) slot LEFT JOIN annulus.slots USING (slot)
        WHERE state IN ('serving', 'fenced') OR EXISTS (SELECT FROM annulus.standalone)
           OR state IS NULL AND NOT EXISTS (SELECT FROM annulus.member) ORDER BY slot);
BEGIN
    PERFORM set_config('annulus.entered', ',', true), set_config('annulus.visiting', 'on', true);
    PERFORM annulus.enter(slot, seen) FROM unnest(owned) slot;
    RETURN owned;
END $$;

-- Enters those of the slots that this member serves, and returns them.
CREATE OR REPLACE FUNCTION annulus.enter_any(wanted integer[], seen pg_snapshot DEFAULT pg_current_snapshot())
RETURNS integer[] LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    served integer[] := ARRAY(
        SELECT slot FROM annulus.slots
        WHERE slot = ANY (wanted) AND (state = 'serving' OR EXISTS (SELECT FROM annulus.standalone)) ORDER BY slot);
BEGIN
    PERFORM set_config('annulus.entered', ',', true), set_config('annulus.visiting', 'on', true);
    PERFORM annulus.enter(slot, seen) FROM unnest(served) slot;
    RETURN served;
END $$;

-- Whether the transaction has entered the slot. It stands in for the policy where that does not apply.
CREATE OR REPLACE FUNCTION annulus.is_entered(slot integer) RETURNS boolean LANGUAGE sql STABLE PARALLEL SAFE
RETURN (strpos(current_setting('annulus.entered', true), ',' || slot::text || ',') > 0) IS TRUE;

-- Whether the current role sees only the entered slots' rows, in every sharded table.
CREATE OR REPLACE FUNCTION annulus.is_enforced() RETURNS boolean LANGUAGE sql STABLE
RETURN NOT EXISTS (
    SELECT FROM pg_catalog.pg_trigger WHERE tgname = 'annulus_insert' AND tgparentid = 0 AND NOT (
        row_security_active(tgrelid)
        AND EXISTS (SELECT FROM pg_catalog.pg_policy WHERE polrelid = tgrelid AND polname = 'annulus_enter')));

-- Whether the triggers ignore this session. Only the second setting needs a privilege.
CREATE OR REPLACE FUNCTION annulus.is_mover() RETURNS boolean LANGUAGE sql STABLE
RETURN (current_setting('annulus.mover', true) = 'on'
    AND current_setting('session_replication_role') = 'replica') IS TRUE;

-- Whether logical decoding sends a table's changes anywhere. consumers.sql has the same rule.
CREATE OR REPLACE FUNCTION annulus.is_consumed(root regclass) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RETURN EXISTS (SELECT FROM pg_publication, pg_get_publication_tables(pubname::text) t
                   WHERE root = coalesce(pg_partition_root(t.relid), t.relid::regclass))
        OR EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database() AND plugin <> 'pgoutput');
END $$;

-- Names one of the user's triggers or rules that an operation on the table fires. A fix's fill_tenant changes only its own row.
CREATE OR REPLACE FUNCTION annulus.fired_by(root regclass, operation text) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    relations oid[] := root::oid || ARRAY(SELECT relid::oid FROM pg_partition_tree(root));
    -- The bits of tgtype. An action inserts only as part of an update.
    events integer := CASE operation WHEN 'DELETE' THEN 8 WHEN 'UPDATE' THEN 16 ELSE 4 | 16 END;
BEGIN
    RETURN (
        SELECT format('trigger %I on %s', tgname, tgrelid::regclass) FROM pg_trigger
        WHERE tgrelid = ANY (relations) AND tgtype::integer & events <> 0 AND tgenabled IN ('O', 'A')
          AND NOT tgisinternal AND NOT starts_with(tgname, 'annulus_')
          AND NOT (tgname = 'fill_tenant' AND strpos(tgfoid::regproc::text, '_fill') > 0)
        UNION ALL
        SELECT format('rule %I on %s', rulename, ev_class::regclass) FROM pg_rewrite
        WHERE ev_class = ANY (relations) AND ev_enabled IN ('O', 'A')
          AND ev_type::text = CASE operation WHEN 'DELETE' THEN '4' ELSE '2' END
        LIMIT 1);
END $$;

-- Fails if a write involves a slot that does not serve, unless it is a foreign key's action on a retained row
-- that keeps its slot and fires none of the user's triggers. Only annulus.log_change calls this.
CREATE OR REPLACE FUNCTION annulus.check_action(root regclass, operation text, old_slot integer, new_slot integer)
RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    -- An action leaves its AFTER triggers to the outer statement, so they run at the depth of their WHEN clause,
    -- which annulus.admit has noted. Those of any other statement run one level deeper.
    is_action boolean := pg_trigger_depth() <= nullif(current_setting('annulus.action_depth', true), '')::integer;
    closed annulus.slots;
BEGIN
    -- An action inserts only to move the row that it has just deleted into another partition.
    IF is_action AND operation = 'INSERT' THEN
        old_slot := nullif(current_setting('annulus.action_deleted', true), '');
    END IF;
    SELECT * INTO closed FROM annulus.slots WHERE slot IN (old_slot, new_slot) AND state <> 'serving';
    IF FOUND THEN
        -- A consumer of several shards would apply the action to the row that has replaced this outdated one.
        IF (is_action AND closed.state = 'retained' AND old_slot = new_slot
            AND NOT annulus.is_consumed(root)) IS NOT TRUE THEN
            PERFORM annulus.refuse(closed);
        END IF;
    END IF;
    -- The slot's owner fires the same trigger for the live row.
    IF FOUND AND current_setting('annulus.repeat_triggers', true) IS DISTINCT FROM 'on'
        AND annulus.fired_by(root, operation) IS NOT NULL THEN
        RAISE SQLSTATE 'AN001' USING
            MESSAGE = format('slot %s is not served here, but a foreign key''s action on its old rows would fire %s',
                             closed.slot, annulus.fired_by(root, operation)),
            DETAIL = json_build_object('slot', closed.slot),
            HINT = '`annulus ring discard-retained` deletes the old rows. If it may fire on two shards, first run SET LOCAL annulus.repeat_triggers = on.';
    END IF;
    IF is_action THEN
        PERFORM set_config('annulus.action_deleted', CASE operation WHEN 'DELETE' THEN concat(closed.slot) ELSE '' END, true);
    END IF;
END $$;

-- The settings make the text mean the same in every session. format() calls only a type's output
-- function, whereas a cast could run a user's code with the privileges of annulus.log_change.
CREATE OR REPLACE FUNCTION annulus.key_text(value anyelement) RETURNS text
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp
SET DateStyle = 'ISO, YMD' SET IntervalStyle = 'postgres' SET TimeZone = 'UTC'
SET extra_float_digits = 3 SET bytea_output = 'hex' SET lc_monetary = 'C' AS $$
BEGIN
    RETURN format('%s', value);
END $$;

-- Logs a row's old and new primary key. The argument names the tenant column.
-- The triggers call annulus.admit in their WHEN clause, so this runs only for tracked slots,
-- and once a trigger has written to a retained one.
-- The installation adds a branch for each kind of key. Only a key that has changed since needs a plan per row.
CREATE OR REPLACE FUNCTION annulus.log_change() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    root regclass := coalesce(pg_partition_root(TG_RELID), TG_RELID::regclass);
    known text := current_setting('annulus.key_shape', true);
    shape text;
    query text;
    old_fields text[];
    new_fields text[];
    old_slot integer;
    new_slot integer;
BEGIN
    IF TG_OP = 'INSERT' THEN
        OLD := NEW;
    ELSIF TG_OP = 'DELETE' THEN
        NEW := OLD;
    END IF;
    IF starts_with(known, concat(root::oid, ' ')) THEN
        shape := substr(known, strpos(known, ' ') + 1);
    ELSE
        -- The types are part of it, because a branch's plan would not survive their change.
        SELECT concat(TG_ARGV[0], ' ', split_part(pg_get_indexdef(indexrelid), ' USING ', -1),
                      ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = indexrelid ORDER BY attnum))
        INTO shape FROM pg_index WHERE indrelid = root AND indisprimary;
        known := set_config('annulus.key_shape', concat(root::oid, ' ', coalesce(shape, '?')), true);
    END IF;
    CASE shape
    WHEN NULL THEN{branches}
    ELSE
        SELECT format('SELECT ARRAY[%s], ARRAY[%s]',
            string_agg(format('annulus.key_text(($1).%I)', name), ', ' ORDER BY place),
            string_agg(format('annulus.key_text(($2).%I)', name), ', ' ORDER BY place))
        INTO query FROM (
            SELECT TG_ARGV[0]::name, -1
            UNION ALL
            SELECT attname, array_position(conkey, attnum) FROM pg_constraint, pg_attribute
            WHERE conrelid = root AND contype = 'p' AND attrelid = root AND attnum = ANY (conkey)
        ) fields (name, place);
        EXECUTE query INTO old_fields, new_fields USING OLD, NEW;
    END CASE;
    old_slot := annulus.slot(old_fields[1]);
    new_slot := CASE new_fields[1] WHEN old_fields[1] THEN old_slot ELSE annulus.slot(new_fields[1]) END;
    -- The setting exists in every session that has reached a retained row, even after a RESET.
    IF current_setting('annulus.action_depth', true) IS NOT NULL THEN
        PERFORM annulus.check_action(root, TG_OP, old_slot, new_slot);
    ELSIF new_fields = old_fields THEN
        -- The trigger has fired, so this slot is tracked.
        INSERT INTO annulus.changes (slot, id, relation, key) OVERRIDING SYSTEM VALUE
        VALUES (old_slot, uuid_hash_extended(gen_random_uuid(), 0), root, old_fields[2:]);
        RETURN NULL;
    END IF;

    -- In a table from guard version 1, the default of `id` is a sequence.
    INSERT INTO annulus.changes (slot, id, relation, key) OVERRIDING SYSTEM VALUE
    SELECT slot, uuid_hash_extended(gen_random_uuid(), 0), root, old_fields[2:]
    FROM annulus.slots WHERE slot = old_slot AND tracking;
    IF new_fields <> old_fields THEN
        INSERT INTO annulus.changes (slot, id, relation, key) OVERRIDING SYSTEM VALUE
        SELECT slot, uuid_hash_extended(gen_random_uuid(), 0), root, new_fields[2:]
        FROM annulus.slots WHERE slot = new_slot AND tracking;
    END IF;
    RETURN NULL;
END $$;

-- Admits both slots of an updated row, and returns whether annulus.log_change must see it.
CREATE OR REPLACE FUNCTION annulus.admit_update(old_slot integer, new_slot integer, seen pg_snapshot)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    tracked boolean := annulus.admit(old_slot, seen, false);
BEGIN
    IF new_slot = old_slot THEN
        RETURN tracked;
    END IF;
    RETURN annulus.admit(new_slot, seen, false)::integer + tracked::integer > 0;
END $$;

CREATE OR REPLACE FUNCTION annulus.refuse_truncate() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM annulus.member) THEN
        -- The snapshot may predate the first activation.
        IF NOT bool_or(annulus.admit(slot, pg_current_snapshot(), false))
           FROM generate_series(0, annulus.slot_count() - 1) slot THEN
            RETURN NULL;
        END IF;
    END IF;
    RAISE feature_not_supported USING
        MESSAGE = format('cannot truncate %s: a move cannot track TRUNCATE', TG_RELID::regclass),
        HINT = 'Use DELETE.';
END $$;

-- The remaining functions serve the policies that `annulus postgres enforce` adds.

-- Returns 0, or fails if the transaction has entered no slot.
CREATE OR REPLACE FUNCTION annulus.require_enter() RETURNS integer
LANGUAGE plpgsql STABLE PARALLEL SAFE COST 1 AS $$
BEGIN
    IF current_setting('annulus.entered', true) <> '' THEN
        RETURN 0;
    END IF;
    RAISE SQLSTATE 'AN003' USING MESSAGE = 'this transaction has not called annulus.enter',
        HINT = 'After BEGIN, run SELECT annulus.enter(annulus.slot(TENANT)) as a statement of its own.';
END $$;

-- Returns 0 unless the transaction has entered the slot.
CREATE OR REPLACE FUNCTION annulus.entered_position(slot integer) RETURNS integer
LANGUAGE plpgsql STABLE PARALLEL SAFE COST 1 AS $$
BEGIN
    RETURN strpos(current_setting('annulus.entered', true), ',' || slot::text || ',');
END $$;

CREATE OR REPLACE FUNCTION annulus.require_slot(slot integer) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    -- A null tenant is left to the column's NOT NULL constraint.
    IF slot IS NULL OR strpos(current_setting('annulus.entered', true), ',' || slot::text || ',') > 0 THEN
        RETURN true;
    END IF;
    RAISE SQLSTATE 'AN003' USING
        MESSAGE = format('this transaction has not called annulus.enter for slot %s', slot),
        HINT = 'Run SELECT annulus.enter(annulus.slot(TENANT)) for each tenant that it writes.';
END $$;

-- Returns null once the table has a policy that Annulus did not create.
CREATE OR REPLACE FUNCTION annulus.without_policies(relation regclass) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM FROM pg_policy WHERE polrelid = relation
        AND polname NOT IN ('annulus_enter', 'annulus_allow', 'annulus_allow_forced');
    RETURN nullif(NOT FOUND, false);
END $$;

GRANT USAGE ON SCHEMA annulus TO PUBLIC;
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA annulus TO PUBLIC;
