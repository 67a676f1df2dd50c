"""The client opens the cache files and the ring export that the release wrote."""

import json
import shutil
import socket
import tempfile
import unittest

from annulus import Client

from .common import ROOT

FIXTURES = ROOT / "tests/compatibility/fixtures/format-1"
EXPECTED = json.loads((FIXTURES / "clients.json").read_text())
RING = EXPECTED["ring"]


class RecordedFiles(unittest.TestCase):
    def test_starts_from_every_recorded_cache_without_a_server(self) -> None:
        self.assert_caches_open(f"{RING}.snapshot", "current")

    def test_falls_back_to_the_previous_file_of_every_recorded_cache(self) -> None:
        self.assert_caches_open(f"{RING}.snapshot.previous", "previous")

    def test_routes_by_a_recorded_ring_export(self) -> None:
        with Client([], RING, file=str(FIXTURES / "clients/export.snapshot")) as client:
            self.assert_routes(client, "current")

    def assert_caches_open(self, file: str, version: str) -> None:
        # A bound socket that does not listen refuses connections.
        closed = socket.socket()
        self.addCleanup(closed.close)
        closed.bind(("127.0.0.1", 0))
        endpoints = [f"127.0.0.1:{closed.getsockname()[1]}"]
        for writer in ("rust", "python", "node"):
            with self.subTest(writer), tempfile.TemporaryDirectory() as directory:
                shutil.copy(FIXTURES / "clients" / writer / file, directory)
                with Client(endpoints, RING, directory=directory) as client:
                    self.assert_routes(client, version)

    def assert_routes(self, client: Client, version: str) -> None:
        expected, place = EXPECTED[version], client.table().place
        self.assertEqual(place.epoch, int(expected["epoch"]))
        self.assertEqual(place.checksum.hex(), expected["checksum"])
        for key, replicas in expected["replicas"].items():
            nodes = client.lookup(bytes.fromhex(key)).nodes
            self.assertEqual([node.node_id for node in nodes], replicas, key)
