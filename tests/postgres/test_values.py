"""Rows arrive unchanged, through both the first copy and the change log."""

from typing import Any

from harness.pg_case import PostgresCase, Shard, rows

ALL_SLOTS = range(4)
# Each column's type, and two awkward values.
VALUES = {
    "jsonb": ('{"a": [1.10, null], "é": "\\n"}', "null"),
    "json": ('{"a":  1, "a": 2}', " [] "),
    "bytea": ("\\x005c0aff", ""),
    "text": ("\\.\n\\N\t'\"\r😀", ""),
    "char(3)": ("a", ""),
    "text[]": ('{NULL,"NULL","a,b"}', "{}"),
    "int[]": ("[0:1][2:2]={{1},{NULL}}", "{}"),
    "mood[]": ("{sad,ok}", "{NULL}"),
    "numeric": ("1.2300000000000000000000000000000000010", "NaN"),
    "float8": ("0.30000000000000004", "-0"),
    "float4": ("1e-45", "-Infinity"),
    "timestamptz": ("2024-03-04 05:06:07.000008+05:45", "infinity"),
    "timetz": ("01:02:03-09:30", "24:00+00"),
    "date": ("2024-03-04", "0044-03-15 BC"),
    "interval": ("-1 day -02:00:00", "1 month -1 second"),
    "daterange": ("[2024-01-02,2024-03-04)", "empty"),
}


class Values(PostgresCase):
    def contents(self, shard: Shard, table: str) -> list[Any]:
        with shard.connect() as db:
            db.execute("""SET TimeZone = UTC; SET DateStyle = ISO; SET bytea_output = hex;
                SET IntervalStyle = postgres; SET extra_float_digits = 3""")
            digest = "left(t::text, 500), md5(t::text)"
            return rows(db, f"SELECT {digest} FROM {table} t ORDER BY 2")

    def move_during(self, source: Shard, target: Shard, change: str) -> None:
        """Makes the change after the full verification, so only the log can carry it."""
        self.task("copy", source, target, ALL_SLOTS)
        self.task("catch_up", source, target, ALL_SLOTS)
        source.sql(change)
        self.task("fence", source, target, ALL_SLOTS)
        self.task("activate", source, target, ALL_SLOTS)

    def test_values_survive_between_servers_with_different_settings(self) -> None:
        columns = ", ".join(f'"{kind}" {kind}' for kind in VALUES)
        schema = f"""CREATE TYPE mood AS ENUM ('sad', 'ok');
            CREATE TABLE items (tenant_id int, id int, {columns},
                PRIMARY KEY (tenant_id, id))"""
        first, second = self.start_pair(schema, ["items"])
        for shard, setting in [
            (first, "TimeZone = 'Asia/Kolkata'"),
            (first, "DateStyle = 'SQL, DMY'"),
            (first, "IntervalStyle = sql_standard"),
            (first, "extra_float_digits = -3"),
            (first, "bytea_output = escape"),
            (second, "TimeZone = 'America/St_Johns'"),
            (second, "DateStyle = 'Postgres, MDY'"),
            (second, "array_nulls = off"),
        ]:
            shard.sql(f"ALTER DATABASE {self.database} SET {setting}")
        insert = f"INSERT INTO items VALUES (%s, %s{', %s' * len(VALUES)})"
        for tenant in (1, 2):
            for at, values in enumerate(zip(*VALUES.values(), strict=True)):
                first.sql(insert, tenant, at, *values)
        first.sql("""INSERT INTO items (tenant_id, id, text)
            VALUES (1, 2, repeat('large\n', 3000000)), (1, 3, NULL), (2, 3, NULL)""")
        self.move_during(first, second, "UPDATE items SET id = id WHERE tenant_id = 2")
        self.assertEqual(len(found := self.contents(second, "items")), 7)
        self.assertEqual(found, self.contents(first, "items"))

    def test_changes_are_found_by_any_key_in_any_partition(self) -> None:
        name = 'it\'s "a" $$ \\ table'
        table = '"' + name.replace('"', '""') + '"'
        schema = f"""CREATE EXTENSION citext; CREATE TYPE mood AS ENUM ('sad', 'ok');
            CREATE TABLE {table} (tenant_id text, key citext, slot numeric, k date,
                hit char(3), raw bytea, m mood, tags int[], unowned int,
                PRIMARY KEY (k, key, slot, hit, raw, m, tags, tenant_id))
                PARTITION BY LIST (m);
            CREATE TABLE sad PARTITION OF {table} FOR VALUES IN ('sad');
            CREATE TABLE ok PARTITION OF {table} FOR VALUES IN ('ok')"""
        seed = f"""INSERT INTO {table}
            SELECT 'é' || n, 'a''\\"', 1.0, '2024-03-04', 'ab', '\\x00', m, '{{1}}', n
            FROM generate_series(1, 20) n, unnest(enum_range(NULL::mood)) m"""
        first, second = self.start_pair(schema, [name], seed)
        change = f"""SET DateStyle = 'SQL, DMY';
            DELETE FROM sad WHERE unowned < 5;
            UPDATE {table} SET m = 'sad' WHERE unowned < 3;
            UPDATE ok SET key = upper(key), slot = 1.00 WHERE unowned > 15"""
        self.move_during(first, second, change)
        self.assertEqual(len(found := self.contents(second, table)), 36)
        self.assertEqual(found, self.contents(first, table))

    def test_a_large_backlog_may_swap_unique_values(self) -> None:
        schema = """CREATE TABLE items (tenant_id int NOT NULL, id text PRIMARY KEY,
            rank int UNIQUE)"""
        seed = """INSERT INTO items
            SELECT n, lpad(n::text, 400), n FROM generate_series(1, 6000) n"""
        first, second = self.start_pair(schema, ["items"], seed)
        swap = "UPDATE items SET rank = -rank; UPDATE items SET rank = 6001 + rank"
        self.move_during(first, second, swap)
        self.task("delete", first, second, ALL_SLOTS)
        swapped = "SELECT count(*) FROM items WHERE rank + tenant_id = 6001"
        self.assertEqual(second.sql(swapped), [(6000,)])
        self.assertEqual(first.sql("TABLE items"), [])
        self.assertEqual(first.sql("SELECT count(*) FROM annulus.changes"), [(0,)])
        statistics = "SELECT count(*) FROM pg_stats WHERE tablename = 'items'"
        self.assertEqual(second.sql(statistics), [(3,)])

    def test_a_round_trip_keeps_generated_columns_and_fires_no_trigger(self) -> None:
        schema = """CREATE TABLE items (tenant_id int NOT NULL,
                id int GENERATED ALWAYS AS IDENTITY (START {} INCREMENT 64) PRIMARY KEY,
                twice int GENERATED ALWAYS AS (2 * id) STORED);
            CREATE TABLE audit (action text);
            CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS
                'BEGIN INSERT INTO public.audit VALUES (TG_OP); RETURN NULL; END';
            CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON items
                FOR EACH ROW EXECUTE FUNCTION audit()"""
        first, second = (self.add_shard(schema.format(start)) for start in (1, 2))
        self.write_tables(["items"], '[[local]]\nname = "audit"')
        self.install()
        self.bootstrap(first)
        insert = "INSERT INTO items VALUES (7)"
        self.move_during(first, second, insert)
        self.move_during(second, first, insert)
        self.task("delete", second, first, ALL_SLOTS)
        first.sql(insert)
        found = first.sql("SELECT id, twice FROM items ORDER BY id")
        self.assertEqual(found, [(1, 2), (2, 4), (65, 130)])
        self.assertEqual(first.sql("TABLE audit"), [("INSERT",)] * 2)
        self.assertEqual(second.sql("TABLE audit"), [("INSERT",)])
