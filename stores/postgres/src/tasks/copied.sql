-- Each slot's record of copied partitions: the stored one, or else the best that the catalog can show.
-- A record is a set of texts. It has the IDs of the transactions that attached those partitions, and:
--   'catalog ID'  A restore or pg_upgrade recreates the catalog, which gives every attachment another ID.
--   'inferred'    No mover recorded the IDs. They are those from before the slot's last change of state, or
--                 from before the restore, which creates constraints after it has attached the partitions.
--                 Nothing is erased until the operator removes this entry.
--   'refused'     A partition was found to have uncopied rows, so nothing may be inferred after a restore.
--   'NAME IDS'    A partition whose rows the operator has given up.
WITH attached AS MATERIALIZED (
    SELECT DISTINCT xmin::text AS id FROM pg_inherits
    WHERE inhrelid IN (SELECT tgrelid FROM pg_trigger WHERE tgname = 'annulus_insert')
), created AS MATERIALIZED (
    SELECT 'catalog ' || xmin::text AS catalog, xmin::text::bigint AS created_by,
           pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next_id
    FROM pg_constraint WHERE conrelid = 'annulus.slots'::regclass AND contype = 'p'
)
SELECT s.slot, state, key AS stored, ARRAY(TABLE attached) AS attached, CASE
    WHEN state = 'serving' THEN ARRAY[catalog] || ARRAY(TABLE attached)
    WHEN catalog = ANY (key) THEN key
    WHEN 'refused' = ANY (key) THEN ARRAY[catalog, 'refused']
    -- The IDs wrap around, so this compares their ages.
    ELSE ARRAY[catalog, 'inferred'] || ARRAY(
        SELECT id FROM attached WHERE (next_id - id::bigint) & 4294967295 >= least(
            (next_id - v.xmin::text::bigint) & 4294967295, (next_id - created_by) & 4294967295))
    END AS copied
FROM created, annulus.slots s JOIN annulus.versions v USING (slot)
LEFT JOIN LATERAL (SELECT key FROM annulus.changes WHERE slot = -1 - s.slot OFFSET 0) recorded ON true
WHERE EXISTS (TABLE attached)
