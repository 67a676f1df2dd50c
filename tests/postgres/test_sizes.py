"""Sizes in plans and statuses, declared capacities, and balancing by bytes."""

import subprocess
from typing import Any

import pytest
from harness.external_ring import RING
from harness.pg_case import PostgresCase
from harness.pg_server import NEWEST, OLDEST, Postgres
from harness.processes import wait_until

MODULO = 'slot_function = "modulo"'
SCHEMA = (
    "CREATE TABLE items (tenant_id int, id int, body text, PRIMARY KEY (tenant_id, id))"
)
MB = 10**6
USED = """SELECT sum(pg_database_size(oid)) + pg_size_bytes(current_setting('max_wal_size')) * 5 / 4
    FROM pg_database"""


def fill(tenant: int, megabytes: float) -> str:
    return f"INSERT INTO items SELECT {tenant}, generate_series(1, {int(megabytes * 1000)}), repeat('x', 950);"


class SizeCase(PostgresCase):
    def declare_room(self, room: int) -> None:
        """Declares the capacity that leaves db2 this much room."""
        capacity = (int(self.shards["db2"].sql(USED)[0][0]) + room) * 20 // 19
        self.write_tables(["items"], f'{MODULO}\n[capacities]\ndb2 = "{capacity}B"')

    def slot_bytes(self) -> list[int]:
        external = self.annulus(f"status {RING}")["rings"][0]["external"]
        return [int(it) for it in external.get("slot_bytes", [])]


class CapacityTest(SizeCase):
    def setUp(self) -> None:
        super().setUp()
        self.source = self.add_shard(f"{SCHEMA}; {fill(0, 8)} {fill(1, 1)}", OLDEST)
        self.target = self.add_shard(SCHEMA, Postgres(self.processes, NEWEST))
        self.write_tables(["items"], MODULO)
        self.install()

    def test_a_copy_stops_before_the_capacity_and_continues_when_it_is_raised(
        self,
    ) -> None:
        self.bootstrap(self.source)
        self.declare_room(5 * MB)
        [(before,)] = self.target.sql(USED)
        self.assertIn(
            "db2 has no room", self.task("copy", self.source, self.target, [0], 1)
        )
        self.assertTrue(2 * MB < self.target.sql(USED)[0][0] - before < 5 * MB)
        self.declare_room(100 * MB)
        self.move(self.source, self.target, [0])
        self.assertEqual(self.target.sql("SELECT count(*) FROM items"), [(8000,)])

    def test_a_change_is_refused_without_room_and_warned_of_without_a_capacity(
        self,
    ) -> None:
        self.declare_room(5 * MB)
        self.start_ring()
        wait_until("the sizes", lambda: any(self.slot_bytes()))
        self.assertEqual([round(it / MB) for it in self.slot_bytes()], [8, 1, 0, 0])
        replace = self.command(f"node replace {RING} db1 db2 --detach")
        self.assertRegex(
            self.execute(replace, 3), r"db2 would receive about [89]\.\d MiB"
        )
        self.write_tables(["items"], f'{MODULO}\n[capacities]\ndbb2 = "1TB"')
        self.expect('store_notice.*capacity for "dbb2"')
        outputs: list[str] = []

        def starts() -> bool:
            result = subprocess.run(
                replace, capture_output=True, text=True, check=False
            )
            outputs.append(result.stdout + result.stderr)
            return result.returncode == 0

        wait_until("the changed file", starts)
        note = r"db2 will receive about [89]\.\d MiB; its room was not checked"
        self.assertRegex(outputs[-1], note)
        self.settle()


class BalanceTest(SizeCase):
    slot_bits = 6

    def balance(self) -> Any:
        return self.annulus(f"ring balance {RING}")

    def skew(self) -> float:
        """From the shards' own rows."""
        live = """SELECT count(*) FROM items
            WHERE annulus.slot(tenant_id) IN (SELECT slot FROM annulus.slots WHERE state = 'serving')"""
        counts: list[int] = [shard.sql(live)[0][0] for shard in self.shards.values()]
        return max(counts) * len(counts) / sum(counts)

    @pytest.mark.long
    def test_four_shards_even_out_and_then_rest(self) -> None:
        for _ in range(4):
            self.add_shard(SCHEMA, NEWEST)
        self.write_tables(["items"], MODULO)
        self.install()
        self.start_ring()
        for name in "db2", "db3", "db4":
            self.change("join", self.shards[name])
        self.settle()
        served = "SELECT slot FROM annulus.slots WHERE state = 'serving' ORDER BY slot"
        for name, shard in self.shards.items():
            shard.sql(
                "".join(
                    fill(slot, 0.9 if name == "db1" else 0.5)
                    for (slot,) in shard.sql(served)
                )
            )
        self.assertAlmostEqual(self.skew(), 1.5)
        pinned = [slot for (slot,) in self.shards["db1"].sql(served)][:8]
        self.annulus(f"ring pin {RING} db1 --slots {','.join(map(str, pinned))}")

        self.annulus(f"ring balance {RING} on --by bytes --every 2s")
        self.expect("balance_unmeasured.*has no declared capacity")
        self.write_tables(["items"], f'{MODULO}\ncapacity = "10GB"')
        wait_until("a round", lambda: self.balance()["rounds"])
        wait_until("the balance", lambda: self.balance()["state"] == "balanced")
        self.assertLess(self.skew(), 1.15)
        self.assertLessEqual(
            set(pinned), {slot for (slot,) in self.shards["db1"].sql(served)}
        )
        rounds = self.balance()["rounds"]
        wait_until("further rounds", lambda: int(self.balance()["state_ms"]) > 15_000)
        self.assertEqual(
            (self.balance()["state"], self.balance()["rounds"]), ("balanced", rounds)
        )
