"""`annulus dev --redis` runs a whole ring behind one URL."""

import json
import os
import signal
import subprocess
import unittest
from contextlib import suppress

import pytest
import redis
from harness.paths import BINARY
from harness.processes import TIMEOUT, Processes, free_port, wait_until


class DevTest(unittest.TestCase):
    @pytest.mark.long
    def test_dev_prints_a_working_url_and_stops_everything_on_ctrl_c(self) -> None:
        directory = self.enterContext(Processes()).directory
        output = directory / "output.json"
        command = [BINARY, "dev", "--redis", "-o", "json"]
        command += ["--port", str(free_port()), "--data-dir", str(directory / "data")]
        with output.open("w") as file:
            dev = subprocess.Popen(command, stdout=file, start_new_session=True)
        self.enterContext(dev)

        def signal_group(number: int) -> bool:
            with suppress(ProcessLookupError):
                os.killpg(dev.pid, number)
                return True
            return False

        def printed() -> bool:
            self.assertIsNone(dev.poll())
            return output.read_text().rstrip().endswith("}")

        self.addCleanup(signal_group, signal.SIGKILL)
        wait_until("the URL", printed)
        with redis.Redis.from_url(json.loads(output.read_text())["url"]) as client:
            client.mset({f"key:{index}": index for index in range(100)})
            client.set("{tag}a", "value")
            client.rename("{tag}a", "{tag}b")
            self.assertEqual((client.get("{tag}b"), client.dbsize()), (b"value", 101))
            with self.assertRaisesRegex(redis.ResponseError, "not declared"):
                client.eval("redis.call('DEL', 'key:1')", 1, "key:0")
        dev.send_signal(signal.SIGINT)
        self.assertEqual(dev.wait(TIMEOUT), 0)
        wait_until("its processes to end", lambda: not signal_group(0))
