"""Runs other_host.py in a network of its own."""

import os
import subprocess
import sys
import unittest

from harness.processes import NAMESPACES, TIMEOUT

# Loopback serves these addresses. Connections to them have another source address, as those to another host do.
SETUP = "ip link set lo up; ip route add local 192.0.2.0/24 dev lo src 127.0.0.1"


class PlaintextPasswordsTest(unittest.TestCase):
    def test_no_password_crosses_hosts_in_plaintext_without_the_opt_in(self) -> None:
        shell = [*NAMESPACES.split(), "bash", "-ec", f'{SETUP}; exec "$@"', "-"]
        done = subprocess.run(
            [*shell, sys.executable, "-m", "unittest", "other_host"],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            text=True,
            check=False,
            timeout=2 * TIMEOUT,
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
