"""During a move, the incoming server gets an image of each key that is written."""

import random
from contextlib import ExitStack
from functools import partial

from harness.fleet import RING
from harness.gateway_case import Gateway, GatewayCase, frozen
from harness.gateway_move import BALLAST, Move, bootstrap, shared_step
from harness.gateway_wire import Connection, Error
from harness.processes import wait_until
from workload import repeating


class ImageTest(GatewayCase):
    @classmethod
    def setUpClass(cls) -> None:
        bootstrap(cls.start_fleet(slot_bits=10))

    def setUp(self) -> None:
        self.proxy = self.gateway()
        self.client = self.connect(self.proxy)
        self.client.pipeline([("SET", *entry) for entry in BALLAST.items()])

    def test_large_keys_that_are_written_during_a_move_stay_exact(self) -> None:
        move = Move(self.fleet, "join")
        text, queue, *_ = move.pause_after_first_keys()
        queue = f"{{{queue}}}queue"
        self.assertEqual(self.client.call("SET", text, random.randbytes(3 << 20)), "OK")
        jobs = [random.randbytes(1_000).hex() for _ in range(2_000)]
        self.assertEqual(self.client.call("RPUSH", queue, *jobs), len(jobs))
        pushed = list(jobs)

        def write(client: Connection) -> None:
            job = random.randbytes(8).hex()
            # The list is replayed, and the deadline makes the string need images.
            replies = client.pipeline(
                [("RPUSH", queue, job), ("APPEND", text, "x"), ("EXPIRE", text, 3_600)]
            )
            self.assertEqual([one for one in replies if isinstance(one, Error)], [])
            pushed.append(job)

        def wait_for_writes() -> None:
            wanted = len(pushed) + 20
            wait_until("more writes", lambda: len(pushed) >= wanted)

        gateways = [self.proxy, self.gateway()] * 4
        with repeating([partial(write, self.connect(one)) for one in gateways]):
            wait_for_writes()
            move.resume()
            move.wait_for_soak()
            wait_for_writes()
            move.finish()
        self.assertCountEqual(self.client.call("LRANGE", queue, 0, -1), pushed)
        length = (3 << 20) + len(pushed) - len(jobs)
        self.assertEqual(self.client.call("STRLEN", text), length)
        self.assertEqual(self.proxy.metric("dropped_keys_total"), 0)
        self.assertEqual(self.client.call("DEL", text, queue), 2)

    def test_busy_key_stays_equal_on_both_servers_with_few_images(self) -> None:
        move = Move(self.fleet, "join")
        key = f"{{{move.pause_after_first_keys()[0]}}}busy"
        servers = [self.fleet.servers[node] for node in (self.owner(key), move.node)]
        pushed = [random.randbytes(100).hex() for _ in range(2_000)]
        popped: list[str] = []
        self.client.call("RPUSH", key, *pushed)

        def write(client: Connection) -> None:
            job = random.randbytes(100).hex()
            commands = [("MULTI",), ("RPUSH", key, job), ("LPOP", key), ("EXEC",)]
            popped.append(client.pipeline(commands)[-1][1])
            pushed.append(job)

        def dumps() -> int:
            stats = [server.info("commandstats") for server in servers]
            return sum(one.get("cmdstat_dump", {}).get("calls", 0) for one in stats)

        clients = [self.connect(one) for one in [self.proxy, self.gateway()] * 8]
        clients[0].call("HELLO", 3)
        with repeating([partial(write, client) for client in clients]):
            wait_until("writes before the switch", lambda: len(popped) >= 200)
            move.resume()
            move.wait_for_soak()
            before, wanted = dumps(), len(popped) + 1_000
            wait_until("writes in the soak", lambda: len(popped) >= wanted)
        images = dumps() - before
        source, target = (server.lrange(key, 0, -1) for server in servers)
        move.abort()
        self.assertTrue(source == target)
        self.assertLess(images, 200)
        self.assertCountEqual(popped + self.client.call("LPOP", key, 9_999), pushed)

    def test_key_that_is_too_large_to_move_is_dropped_and_counted(self) -> None:
        move = Move(self.fleet, "join", flags="--accept")
        key, *_ = move.pause_after_first_keys()
        size = 300 << 20
        self.assertEqual(self.client.call("SETRANGE", key, size - 1, "x"), size)
        self.assertEqual(self.proxy.metric("dropped_keys_total"), 1)
        move.resume()
        move.finish()
        self.assertEqual(self.client.call("EXISTS", key), 0)

    def test_rollback_to_an_emptied_server_is_refused(self) -> None:
        self.fleet.run(f"ring auto-remove {RING} --off")
        move = Move(self.fleet, "drain")
        move.wait_for_soak()

        def is_down() -> bool:
            members = self.fleet.client.table().snapshot.members
            return any(one.node_id == move.node and not one.up for one in members)

        with frozen(self.fleet.agents[move.node]):
            wait_until("the source to be marked down", is_down)
        wait_until("the source to be marked up", lambda: not is_down())
        with self.assertRaisesRegex(RuntimeError, f"{move.node} has been emptied"):
            move.abort()
        move.finish()
        self.assertTrue(self.client.call("MGET", *BALLAST) == list(BALLAST.values()))

    def test_write_that_stalls_across_the_switch_is_applied_once(self) -> None:
        move = Move(self.fleet, "join")
        copied = move.pause_after_first_keys()
        waiting = [k for k in BALLAST if shared_step(self.fleet, k) and k not in copied]
        last = max(waiting, key=lambda key: self.fleet.client.route(key).slot)
        keys = [last, *copied[:2]]
        size, incoming = len(BALLAST[last]), self.fleet.servers[move.node]
        gateways = [self.gateway("--request-timeout 2m") for _ in keys]
        with ExitStack() as stalls:
            clients = [
                self.stall_append(gateway, key, stalls)
                for gateway, key in zip(gateways, keys, strict=True)
            ]
            move.resume()
            move.wait_for_soak()
            # The bulk copy has delivered only the first of the writes.
            lengths = [incoming.strlen(key) for key in keys]
            self.assertEqual(lengths, [size + 1, size, size])
            # Another gateway writes to each slot at the new epoch, and to one of the keys.
            self.wait_for_epoch(self.proxy)
            for key in keys:
                self.assertEqual(self.client.call("INCR", f"{{{key}}}neighbor"), 1)
            self.assertGreater(self.client.call("APPEND", keys[2], "y"), size)
            # The gateways hear of the switch while their images are on the way.
            with frozen(self.fleet.redis_process(move.node)):
                stalls.close()
                for gateway in gateways:
                    self.wait_for_epoch(gateway)
        replies = [client.read() for client in clients]
        move.finish()
        self.assertEqual([reply for reply in replies if isinstance(reply, Error)], [])
        tails = [sorted(value[size:]) for value in self.client.call("MGET", *keys)]
        self.assertEqual(tails, [["x"], ["x"], ["x", "y"]])

    def wait_for_epoch(self, gateway: Gateway) -> None:
        epoch, name = self.fleet.client.table().place.epoch, f'epoch{{ring="{RING}"}}'
        wait_until(f"epoch {epoch}", lambda: gateway.metric(name) >= epoch)

    def stall_append(self, gateway: Gateway, key: str, stalls: ExitStack) -> Connection:
        """Freezes the gateway between the owner's write and its reply."""
        client, owner = self.connect(gateway), self.fleet.servers[self.owner(key)]
        # This also opens the gateway's connection to the incoming server.
        self.assertEqual(client.call("SET", f"{{{key}}}earlier", 1), "OK")

        def is_held() -> bool:
            """Whether a client is blocked in a transaction."""
            return any({"b", "x"} <= set(one["flags"]) for one in owner.client_list())

        size = owner.strlen(key)
        owner.client_pause(60_000, all=False)
        client.send([("APPEND", key, "x")])
        wait_until("the write to reach the owner", is_held)
        stalls.enter_context(frozen(gateway.process))
        owner.client_unpause()
        wait_until("the owner to apply it", lambda: owner.strlen(key) > size)
        return client
