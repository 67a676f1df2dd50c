-- The tables that have a shared table's triggers but are no longer listed as one, each with the SQL that drops them.
SELECT tgrelid::regclass::text, string_agg(format(E'DROP TRIGGER %I ON %s;\n', tgname, tgrelid::regclass), '')
FROM pg_trigger
WHERE tgname IN ('annulus_shared', 'annulus_shared_truncate') AND tgparentid = 0
  AND NOT EXISTS (SELECT FROM named WHERE is_reference AND oid IN (tgrelid, pg_partition_root(tgrelid)))
GROUP BY tgrelid
ORDER BY 1
