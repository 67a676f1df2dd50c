"""What `annulus mover` tells the servers about a program that has no stores."""

import json
import shutil
import socket
import subprocess

from harness.exclusive_ring import Daemon
from harness.external_ring import RING, ControlCase
from harness.processes import HOST, TIMEOUT, wait_until


class MoverReportTest(ControlCase):
    def setUp(self) -> None:
        """The first activation of db1 waits for a mover."""
        super().setUp()
        self.start_servers()
        self.annulus(f"ring create {RING} --external --slot-bits 1")
        for name in ["db1", "db2"]:
            listener = self.enterContext(socket.create_server((HOST, 0)))
            self.declare(name, f"{HOST}:{listener.getsockname()[1]}")
        self.annulus(f"ring bootstrap {RING} db1")

    def start_mover(self, script: str, flags: str = "") -> None:
        """The script gets the task's name as `$1`."""
        mover = Daemon(self.processes, "annulus-mover", False)
        line = f"mover --ring {RING} --metrics {HOST}:{mover.port} --until-stdin-closes"
        program = ["--exec", "sh", "--", "-c", script, "sh"]
        mover.start([*self.command(f"{line} {flags}"), *program])

    def outcome(self) -> str:
        """Waits for a recovery, a task's error or the end of the moves."""

        def current() -> str:
            command = self.command(f"move list {RING} -o json")
            result = subprocess.run(
                command, capture_output=True, text=True, check=False, timeout=TIMEOUT
            )
            # A ring in recovery refuses the command, and says why.
            if result.returncode:
                return result.stderr
            moves = json.loads(result.stdout)["moves"]
            errors = [move["error"] for move in moves if move["error"]]
            return f"errors: {errors}" if errors else "" if moves else "done"

        wait_until("the task's result", current)
        return current()

    def test_a_task_that_times_out_is_reported_as_failed(self) -> None:
        # The loop ends with the mover, which a test kills without a warning.
        self.start_mover("while kill -0 $PPID; do sleep 1; done", "--fence-timeout 1s")
        self.assertIn("exceeded the mover's fence timeout", self.outcome())

    def test_a_viewer_sees_only_the_exit_code_of_a_failed_program(self) -> None:
        self.start_mover("echo s3cret >&2; exit 7")
        outcome = self.outcome()
        self.assertIn("exit code 7", outcome)
        self.assertNotIn("s3cret", outcome)

    def test_a_stores_unknown_token_starts_a_recovery(self) -> None:
        refusal = json.dumps({"stored_token": {"generation": 1, "counter": 1000}})
        self.start_mover(f"echo '{refusal}'; exit 1")
        self.assertIn("recovery (a member has token", self.outcome())

    def test_servers_on_old_disks_learn_the_movers_token(self) -> None:
        server, data = self.servers["1"], self.directory / "server-1"
        server.kill()
        old = shutil.copytree(data, self.directory / "old")
        self.serve(server, "1")
        self.start_mover("true")
        self.settle()
        server.kill()
        shutil.rmtree(data)
        old.rename(data)
        self.serve(server, "1")
        self.assertIn("recovery (a mover has token", self.outcome())

    def test_a_cursor_reaches_the_moves_next_task(self) -> None:
        self.start_mover("""cat >"$1.json"; printf '{"cursor": "after %s"}' "$1" """)
        self.settle()
        self.annulus(f"node join {RING} db2 --detach")
        self.settle()
        task = json.loads((self.directory / "activate.json").read_text())
        self.assertEqual(task["cursor"], "after fence")
