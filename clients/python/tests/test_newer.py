"""A cache file from a newer version is not treated as damaged."""

import socket
import tempfile
import unittest
from pathlib import Path

from annulus import Client, messages

from .common import bent, fixture


class NewerFile(unittest.TestCase):
    def test_is_not_loaded_and_stays_in_place(self):
        content = messages.SNAPSHOT_BYTES.encode(bent(fixture(), format=2))
        with tempfile.TemporaryDirectory() as directory, socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            endpoints = [f"127.0.0.1:{closed.getsockname()[1]}"]
            path = Path(directory, "orders.snapshot")
            path.write_bytes(content)
            with Client(endpoints, "orders", directory=directory) as client:
                self.assertEqual(client.status().refused, {"format": 1})
            self.assertEqual(path.read_bytes(), content)
