"""The watch, against a server that sends what the test says."""

import queue
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

import grpc

from annulus import Client, messages

from .common import bent, fixture, opened
from .test_live import until


class Server(grpc.GenericRpcHandler):
    """Each stream takes the next script: events, and what to wait for between them, and then silence
    until it is cancelled."""

    def __init__(self, *scripts):
        self.scripts, self.requests, self.reports = list(scripts), [], queue.Queue()
        self.lost = 0

    def service(self, call):
        if call.method == "/annulus.v1.Watch/Watch":
            return grpc.unary_stream_rpc_method_handler(self.watch)
        return grpc.unary_unary_rpc_method_handler(self.report)

    def watch(self, raw, context):
        self.requests.append(messages.WATCH_REQUEST.decode(raw))
        ended = queue.Queue()
        context.add_callback(lambda: ended.put(None))
        context.send_initial_metadata(())
        if self.scripts:
            for event in self.scripts.pop(0):
                if callable(event):
                    event()
                    continue
                yield event if isinstance(event, bytes) else messages.WATCH_EVENT.encode(event)
        ended.get()

    def report(self, raw, context):
        if self.lost > 0:
            self.lost -= 1
            context.abort(grpc.StatusCode.UNAVAILABLE, "lost")
        self.reports.put(messages.REPORT_APPLIED_REQUEST.decode(raw))
        return b""


class Watching(unittest.TestCase):
    def setUp(self):
        self.first = fixture()
        self.place = opened(self.first).place
        self.second = bent(self.first, epoch=8, previous_checksum=self.place.checksum)
        self.delta = {
            "base": self.place._asdict(), "format": 1,
            "checksum": self.second["checksum"], "header": self.second["sections"][0],
        }

    def client(self, *scripts, **settings):
        handler = Server(*scripts)
        return self.client_of(handler, **settings), handler

    def client_of(self, handler, **settings):
        server = grpc.server(ThreadPoolExecutor(8), handlers=[handler])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        client = Client(["127.0.0.1:%d" % port], "orders", backoff=(0.01, 0.05), **settings)
        # Last in, first out: the client goes before its server.
        self.addCleanup(lambda: server.stop(None).wait())
        self.addCleanup(client.close)
        return client

    def test_a_delta_is_applied_and_reported(self):
        client, server = self.client([{"full": self.first}, {"delta": self.delta}])
        self.assertTrue(client.wait_for(8, timeout=10))
        self.assertEqual(client.table().message, self.second)
        self.assertEqual(client.status().refused, {})
        until(lambda: server.reports.get(timeout=10)["applied"]["epoch"] == 8, 10)
        self.assertEqual(len(server.requests), 1)

    def test_a_refused_delta_makes_it_ask_for_the_full_snapshot(self):
        lie = {**self.delta, "checksum": bytes(32)}
        client, server = self.client(
            [{"full": self.first}, {"delta": lie}], [{"full": self.second}]
        )
        self.assertTrue(client.wait_for(8, timeout=10))
        self.assertEqual([request["have"] for request in server.requests], [None, None])
        self.assertEqual(client.status().refused, {"checksum": 1})

    def test_it_resumes_from_what_it_holds_after_rubbish_a_farewell_and_silence(self):
        client, server = self.client(
            [{"full": self.first}, b"\xff"],
            [{"bye": {"reason": 1, "try_endpoints": ["no endpoint"]}}],
            [],
            [{"full": self.second}],
            silence=0.3,
        )
        self.assertTrue(client.wait_for(8, timeout=10))
        have = [request["have"] for request in server.requests]
        self.assertEqual(have[0], None)
        self.assertEqual(have[1:4], [self.place._asdict()] * 3)

    def test_a_fork_is_an_alarm_and_changes_nothing(self):
        client, _ = self.client([{"full": self.first}, {"full": bent(self.first, created_at_ms=1)}])
        until(lambda: client.status().fork, 10)
        self.assertEqual(client.status().place, self.place)

    def test_a_snapshot_is_as_old_as_the_news_of_whoever_sends_it(self):
        late = {"progress": {"behind_ms": 3_600_000}}
        fresh = {"progress": {"generation": 1, "epoch": 7}}
        client, server = self.client([late, {"full": self.first}], [fresh], silence=0.5)
        self.assertTrue(client.wait_for(7, timeout=10))
        self.assertGreaterEqual(client.status().age, 3_600)
        until(lambda: client.status().age < 3_600, 10)

    def test_whom_every_server_sent_away_asks_to_be_kept_and_waits_as_it_is_told(self):
        behind = {"bye": {"reason": 2, "retry_after_ms": 40}}
        begun = time.monotonic()
        client, server = self.client([behind], [{"full": self.first}])
        self.assertTrue(client.wait_for(7, timeout=10))
        self.assertGreaterEqual(time.monotonic() - begun, 0.04)
        self.assertEqual([request["patient"] for request in server.requests], [False, True])

    def test_a_lost_report_is_repeated_on_a_quiet_ring(self):
        server = Server([{"full": self.first}, lambda: until(lambda: not server.lost, 10),
                         {"progress": {"generation": 1, "epoch": 7}}])
        server.lost = 1
        self.client_of(server)
        self.assertEqual(server.reports.get(timeout=10)["applied"]["epoch"], 7)
        self.assertEqual(len(server.requests), 1)

    def test_failing_servers_are_named_in_one_warning(self):
        with self.assertLogs("annulus", "WARNING") as logs:
            client, _ = self.client([b"\xff"], [b"\xff"], [b"\xff"], [{"full": self.first}])
            self.assertTrue(client.wait_for(7, timeout=10))
        self.assertEqual(len(logs.output), 1)
        self.assertIn(client.status().source, logs.output[0])

    def test_endpoint_lists_are_split_and_trimmed(self):
        first, _ = self.client([{"full": self.first}], [{"full": self.first}])
        self.assertTrue(first.wait_for(7, timeout=10))
        endpoint = first.status().source
        with Client(f" {endpoint}, http://{endpoint}/,", "orders") as client:
            self.assertTrue(client.wait_for(7, timeout=10))

    def servers(self, **changed):
        cluster_id = bytes.fromhex(opened(self.first).snapshot.cluster_id)
        return {"servers": {"cluster_id": cluster_id, "generation": 1, **changed}}

    def test_it_fails_over_to_the_newest_server_list(self):
        other, _ = self.client([{"full": self.second}], [{"full": self.second}])
        self.assertTrue(other.wait_for(8, timeout=10))
        newer = self.servers(log_index=9, endpoints=[other.status().source])
        older = self.servers(log_index=8, endpoints=["127.0.0.1:1"])
        client, _ = self.client([newer, older, b"\xff"])
        self.assertTrue(client.wait_for(8, timeout=10))

    def test_it_leaves_another_cluster_and_an_older_history(self):
        client, _ = self.client(
            [{"full": self.first}, self.servers(cluster_id=bytes(16))],
            [self.servers(generation=0)],
            [{"full": self.second}],
        )
        self.assertTrue(client.wait_for(8, timeout=10))
        self.assertEqual(client.status().refused, {"cluster": 1})
        self.assertIn("outdated generation 0", client.status().last_error)
