-- The reference tables whose rows cannot always change while the shard retains rows that point to them.
-- The guard allows a foreign key's actions on retained rows, unless they fire the user's triggers.
, reached(parent, root) AS (
    SELECT k.parent, m.root FROM foreign_keys k JOIN moving m ON m.oid = k.child WHERE to_reference
    UNION
    SELECT r.parent, c.root FROM reached r JOIN moving p ON p.root = r.root
    JOIN foreign_keys k ON k.parent = p.oid AND k.confdeltype = 'c' JOIN moving c ON c.oid = k.child
)
SELECT parent::text FROM foreign_keys WHERE to_reference AND confdeltype IN ('a', 'r')
UNION
SELECT r.parent::text FROM reached r JOIN moving m USING (root)
WHERE EXISTS (SELECT FROM pg_trigger WHERE tgrelid = m.oid AND NOT tgisinternal AND NOT starts_with(tgname, 'annulus_'))
   OR EXISTS (SELECT FROM foreign_keys WHERE parent = m.oid AND confdeltype IN ('a', 'r') AND oid NOT IN (SELECT oid FROM proofs))
   OR m.oid IN (SELECT relid FROM pg_publication, pg_get_publication_tables(pubname::text))
   OR EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database() AND plugin <> 'pgoutput')
ORDER BY 1
