-- The foreign keys that a repair has added, whose originals have since been dropped.
SELECT format('foreign key %I on %s still applies, although the key that it repeats is gone', conname, child),
       format('run `ALTER TABLE %s DROP CONSTRAINT %I` on every shard, or rename it to keep it', child, conname)
FROM foreign_keys WHERE pairs_tenants AND conname ~ '_tenant_[0-9a-f]{6}$' AND oid NOT IN (SELECT oid FROM proofs)
ORDER BY 1
