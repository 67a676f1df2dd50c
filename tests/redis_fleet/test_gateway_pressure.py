"""A join, a rollback and a drain on full servers, compared with one plain server.

No value may be wrong, and every missing key must be evicted or reported as dropped.
Set ANNULUS_SEED to run other commands.
"""

import itertools
import json
import time
from collections import Counter
from contextlib import closing

import pytest
from annulus.messages import COPYING
from gateway_commands import SEED
from gateway_dataset import SCANS, Dataset
from gateway_reference import FENCE, Comparison, Cursor, Evictions
from harness.fleet import REDIS, REDIS_8, RING, VALKEY
from harness.gateway_case import GatewayCase
from harness.gateway_move import Move, current_step
from harness.gateway_wire import Connection
from harness.processes import wait_until
from workload import repeating

# About two thirds of what moves.
TARGET_ROOM = 9 << 20
# A purged server needs room for its own buffers, or it cannot even keep a fence.
MIN_MEMORY = 6 << 20
PIPELINES_IN_SOAK = 12
# Between pipelines. It leaves most of two cores to the move.
PAUSE_SECONDS = 0.005


class Redis7Test(GatewayCase):
    program = REDIS

    @pytest.mark.long
    def test_no_limit(self) -> None:
        self.resize("noeviction", full=())

    def test_full_source(self) -> None:
        self.resize("noeviction", full=("source",))

    @pytest.mark.long
    def test_noeviction(self) -> None:
        self.resize("noeviction")

    @pytest.mark.long
    def test_allkeys_lru(self) -> None:
        self.resize("allkeys-lru")

    @pytest.mark.long
    def test_allkeys_lfu(self) -> None:
        self.resize("allkeys-lfu")

    @pytest.mark.long
    def test_allkeys_random(self) -> None:
        self.resize("allkeys-random")

    @pytest.mark.long
    def test_volatile_lru(self) -> None:
        self.resize("volatile-lru")

    @pytest.mark.long
    def test_volatile_lfu(self) -> None:
        self.resize("volatile-lfu")

    @pytest.mark.long
    def test_volatile_random(self) -> None:
        self.resize("volatile-random")

    @pytest.mark.long
    def test_volatile_ttl(self) -> None:
        self.resize("volatile-ttl")

    def setUp(self) -> None:
        # Stops the previous test's fleet.
        self.doClassCleanups()
        fleet = self.start_fleet(slot_bits=4)
        nodes = fleet.add(self.program, 2, "--throttle 4MB")
        fleet.bootstrap(nodes[:1], {})
        self.gateways = [
            self.connect(self.gateway("--request-timeout 1m")) for _ in range(2)
        ]
        self.evictions = Evictions([self.dial(port) for port in self.processes.redis])
        self.plain = self.dial(self.processes.start_redis(self.program))
        self.pipelines: Counter[int] = Counter()
        self.totals: Counter[str] = Counter()

    def dial(self, port: int) -> Connection:
        return self.enterContext(closing(Connection(port)))

    def resize(self, policy: str, full: tuple[str, ...] = ("source", "target")) -> None:
        self.full = full
        for server in self.fleet.servers.values():
            server.config_set("maxmemory-policy", policy)
        self.change("join")
        self.change("drain", rolls_back=True)
        self.change("drain")
        print(f"seed {SEED}: {dict(+self.totals)}", end=" ", flush=True)
        self.assertTrue(self.pipelines[COPYING], "no commands ran during a copy")
        self.assertTrue(self.totals["moved"], "no key survived a move")
        if full:
            self.assertTrue(self.totals["OOM" if policy == "noeviction" else "evicted"])

    def change(self, verb: str, rolls_back: bool = False) -> None:
        """Moves slots from n1 to n2."""
        tags = (str(n) for n in itertools.count() if self.owner(str(n)) == "n1")
        self.dataset = Dataset(
            SEED + self.pipelines.total(), [*itertools.islice(tags, 3)]
        )
        self.comparison = Comparison(self.gateways, self.plain, self.evictions)
        self.comparison.fill(self.dataset)
        before = self.fleet.client.table()
        until_soak, until_end = self.open_cursors(), self.open_cursors()

        self.limit_memory(TARGET_ROOM)
        with repeating([self.send]):
            node = "n2" if verb == "join" else "n1"
            flags = "--accept" if "target" in self.full else ""
            move = Move(self.fleet, verb, node=node, flags=flags)
            move.wait_for_soak()
            self.fleet.wait_for_adoption()
        switched = self.fleet.client.table()
        self.check_contents(until_soak)
        for cursor in until_end:
            cursor.advance()
        # An eviction ends a scan, although a rollback may bring the key back.
        self.comparison.check_values(self.dataset.scanned)

        self.limit_memory(0)
        for _ in range(PIPELINES_IN_SOAK):
            self.send()
        with repeating([self.send]):
            if rolls_back:
                move.abort("--accept" if FENCE in self.comparison.evicted else "")
            else:
                move.finish()
        for server in self.fleet.servers.values():
            server.config_set("maxmemory", 0)
        self.check_contents(until_end)

        names = self.comparison.missed | {key.name for key in self.dataset.keys}
        moved = {
            name
            for name in names
            if before.route(name).owner.node_id != switched.route(name).owner.node_id
        }
        self.check_errors()
        self.check_losses(move, moved)

    def limit_memory(self, target_room: int) -> None:
        for role in self.full:
            server = self.fleet.servers["n1" if role == "source" else "n2"]
            room = target_room if role == "target" else 0
            used = server.info("memory")["used_memory"]
            server.config_set("maxmemory", max(int(used * 0.98) + room, MIN_MEMORY))

    def send(self) -> None:
        self.pipelines[current_step(self.fleet)] += 1
        self.comparison.run(self.dataset.pipeline())
        time.sleep(PAUSE_SECONDS)

    def open_cursors(self) -> list[Cursor]:
        scans = [(SCANS[key.kind], key.name) for key in self.dataset.scanned]
        return [Cursor(self.comparison, *scan) for scan in [("SCAN",), *scans]]

    def check_contents(self, cursors: list[Cursor]) -> None:
        comparison, dataset = self.comparison, self.dataset
        for cursor in cursors:
            cursor.finish()
        comparison.check_deadlines(dataset.keys)
        comparison.check_values(dataset.keys)
        present = {key.name for key in dataset.unwritten} - comparison.missed
        self.assertFalse(present - set(cursors[0].found), "SCAN skipped these keys")
        for key, cursor in zip(dataset.scanned, cursors[1:], strict=True):
            comparison.check_members(key, cursor.found)

    def check_errors(self) -> None:
        allowed = ["UNKNOWN .*changed owner"]
        if self.full:
            allowed.append("OOM ")
        if FENCE in self.comparison.evicted:
            allowed += ["UNKNOWN ", "UNAVAILABLE "]
        for message, count in self.comparison.errors.items():
            self.assertRegex(message, f"^({'|'.join(allowed)})")
            self.totals[message.split()[0]] += count

    def check_losses(self, move: Move, moved: set[str]) -> None:
        lost, missed = self.comparison.lost, self.comparison.missed
        self.totals.update(
            moved=len(moved - missed), evicted=len(missed - lost), dropped=len(lost)
        )
        self.assertFalse(lost - moved, "these keys were lost without moving")
        if FENCE in self.comparison.evicted:
            # The agent has then purged the moving slots.
            self.totals["evicted fences"] += 1
            show = f"change show {RING} {move.id}"
            wait_until("a result", lambda: not lost or self.fleet.run(show)["reason"])
            return
        # The last drops are reported just after the change has ended.
        wait_until(
            f"reports of {len(lost)} drops in change {move.id}: {sorted(lost)}",
            lambda: min(self.reported_drops(move)) >= len(lost),
        )
        if "target" not in self.full:
            self.assertEqual(self.reported_drops(move), (0, 0))

    def reported_drops(self, move: Move) -> tuple[int, int]:
        """Returns the counts of the change's output and of `annulus check`."""
        change = self.fleet.run(f"change show {RING} {move.id}")
        check = json.dumps(self.fleet.run("check --no-probe"))
        counts = change["dropped"].items()
        dropped = sum(int(count) for reason, count in counts if reason != "evicted")
        return dropped, dropped if change["reason"] in check else 0


class Redis8Test(Redis7Test):
    program = REDIS_8

    @pytest.mark.long
    def test_full_source(self) -> None:
        super().test_full_source()

    def test_noeviction(self) -> None:
        self.resize("noeviction")

    @pytest.mark.long
    def test_allkeys_lrm(self) -> None:
        self.resize("allkeys-lrm")

    @pytest.mark.long
    def test_volatile_lrm(self) -> None:
        self.resize("volatile-lrm")


class ValkeyTest(Redis7Test):
    program = VALKEY

    @pytest.mark.long
    def test_full_source(self) -> None:
        super().test_full_source()

    def test_allkeys_lru(self) -> None:
        self.resize("allkeys-lru")
