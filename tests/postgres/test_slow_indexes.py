"""`enforce` names every index whose search it slows."""

from harness.pg_case import Shard
from harness.pg_server import APP, NEWEST, OLDEST
from owned_case import OwnedCase

# Each index's columns, and a search that it serves.
SEARCHES = {
    "(tenant_id, n)": "n = 7",
    "(tenant_id, lower(code))": "lower(code) = 'x'",
    "(tenant_id, price)": "price = 7",
    "(tenant_id, code text_pattern_ops)": "code LIKE 'cee6%'",
    "(tenant_id, name)": "name LIKE 'cee6%'",
    "(tenant_id, at)": "at >= date '2026-02-01' AND at < date '2026-02-02'",
    "(tenant_id, day)": "day = timestamp '2026-02-01'",
    "USING gin (body gin_trgm_ops)": "body LIKE '%cee63%'",
    "USING gin (doc)": """doc @> '{"n": 7}'""",
    "USING gin (tags)": "tags @> ARRAY[7]",
    "(rank)": "rank < 500",
}
SCHEMA = """
CREATE EXTENSION pg_trgm;
CREATE TABLE t (tenant_id int NOT NULL, n int, code text, name text COLLATE "C", price numeric, at timestamptz, day date,
    body text, doc jsonb, tags int[], rank int, PRIMARY KEY (tenant_id, n));
INSERT INTO t SELECT 1, n, hash, hash, n, timestamptz '2026-01-01' + n * interval '1 hour', date '2026-01-01' + n,
    hash, jsonb_build_object('n', n), ARRAY[n], n * 7919 % 10000 FROM generate_series(1, 10000) n, md5(n::text) hash;
"""


class SlowIndexes(OwnedCase):
    def pages(self, shard: Shard) -> list[int]:
        found = []
        with shard.entered(self.slot(1)) as db:
            for index, condition in SEARCHES.items():
                tenant = "" if index == "(rank)" else "tenant_id = 1 AND"
                query = f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) SELECT count(*) FROM t WHERE {tenant} {condition}"
                db.execute(query)
                plan = db.execute(query).fetchall()[0][0][0]["Plan"]
                found.append(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"])
        return found

    def test_exactly_the_slower_indexes_are_named(self) -> None:
        indexes = [f"CREATE INDEX i{n}_ ON t {it};" for n, it in enumerate(SEARCHES)]
        self.write_tables(["t"])
        for version in OLDEST, NEWEST:
            shard = self.database_with(SCHEMA + "".join(indexes), version)
            shard.sql("VACUUM ANALYZE t", user=APP)
            self.grant()
            self.postgres("install", shard)
            before, notes = self.pages(shard), self.postgres("enforce", shard)
            slower = [new > 3 * old for old, new in zip(before, self.pages(shard))]
            named = [f"i{n}_" in notes for n in range(len(SEARCHES))]
            self.assertEqual(named, slower, notes)
