"""What `annulus ring even-owners` reports while no mover performs its handovers."""

import json
import socket
import subprocess

from harness.external_ring import RING, ControlCase
from harness.processes import HOST, TIMEOUT


class EvenOwnersTest(ControlCase):
    def test_a_recovery_that_drops_the_request_is_a_failure(self) -> None:
        self.start_servers()
        self.annulus(f"ring create {RING} --external --rf 2 --slot-bits 4")
        addresses = {}
        for name in ["db1", "db2"]:
            listener = self.enterContext(socket.create_server((HOST, 0)))
            addresses[name] = f"{HOST}:{listener.getsockname()[1]}"
            self.declare(name, addresses[name], zone=name)
        self.annulus(f"ring bootstrap {RING} db1 db2")
        epoch = self.annulus(f"ring show {RING}")["epoch"]
        self.annulus(f"node promote {RING} db1 --from db2 --epoch {epoch}")
        command = self.command(f"ring even-owners {RING} --max-wait {TIMEOUT:.0f}s")
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as waiting:
            assert waiting.stdout
            self.assertIn("evening out", waiting.stdout.readline())
            token = self.annulus(f"ring recover {RING} --begin")["survey"]["token"]
            nodes = [{"node": it, "address": at} for it, at in addresses.items()]
            entry = {
                "slots": [*range(16)],
                "state": "serving",
                "replicas": [*addresses],
            }
            members = [{**it, "entries": [entry]} for it in nodes]
            surveys = {"ring": RING, "token": token, "members": members}
            (self.directory / "surveys.json").write_text(json.dumps(surveys))
            self.annulus(f"ring recover {RING} --surveys surveys.json --adopt")
            self.assertIn("dropped the request", waiting.stdout.read())
        self.assertEqual(waiting.returncode, 1)
