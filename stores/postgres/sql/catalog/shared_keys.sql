-- The foreign keys whose ON UPDATE action would not run on a subscriber of the reference table that they point to.
-- Each has whether this server subscribes to that table, and the publications that have it but not the key's own table.
, published AS (
    SELECT pubname::text, coalesce(pg_partition_root(relid)::oid, relid) AS root
    FROM pg_publication, pg_get_publication_tables(pubname::text)
), subscribed AS (
    SELECT coalesce(pg_partition_root(srrelid)::oid, srrelid) AS root FROM pg_subscription_rel
)
SELECT format('%I on %s', conname, conrelid::regclass),
       n.oid IN (TABLE subscribed) AND child NOT IN (TABLE subscribed),
       ARRAY(SELECT pubname FROM published WHERE root = n.oid EXCEPT SELECT pubname FROM published WHERE root = child)
FROM pg_constraint JOIN named n ON n.oid = coalesce(pg_partition_root(confrelid)::oid, confrelid),
     coalesce(pg_partition_root(conrelid)::oid, conrelid) child
WHERE is_reference AND contype = 'f' AND conparentid = 0 AND confupdtype IN ('c', 'n', 'd')
ORDER BY 1
