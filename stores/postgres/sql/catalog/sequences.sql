-- The sequences that fill the listed tables' columns.
SELECT root::regclass::text AS "table", quote_ident(attname) AS "column", seqrelid::regclass::text AS name,
       root AS table_oid, seqincrement, seqmin, seqmax, seqcycle, largest IS NOT NULL AS is_integer,
       min(largest) OVER (PARTITION BY seqrelid) AS largest,
       has_sequence_privilege(seqrelid, 'SELECT') AS is_readable
FROM sources JOIN pg_sequence USING (seqrelid)
ORDER BY 1, 2, 3
