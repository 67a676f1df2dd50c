"""Restarts and recoveries keep the entries, or `check` reports their loss."""

import subprocess
import unittest
from contextlib import suppress

import pytest
import redis
from harness.fleet import REDIS, RING, Fleet, running_fleet
from harness.processes import HOST, TIMEOUT, Processes, free_port, wait_until
from harness.shown_output import assert_output, shown_under

ENTRIES = {f"user:{index}": "v" for index in range(100)}


def wait_for_finding(fleet: Fleet, *texts: str) -> None:
    def is_reported() -> bool:
        # The command fails while a server is away.
        with suppress(RuntimeError):
            report = str(fleet.run("check"))
            return all(text in report for text in texts)
        return False

    wait_until(f"check to report {texts}", is_reported)


def stop_agent(fleet: Fleet, node: str) -> None:
    fleet.agents[node].kill()
    fleet.agents[node].wait()


def held(fleet: Fleet) -> int:
    return sum(server.exists(*ENTRIES) for server in fleet.servers.values())


class KeptEntriesTest(unittest.TestCase):
    def test_a_reboot_keeps_the_entries_and_an_outdated_file_is_reported(self) -> None:
        with running_fleet(slot_bits=4) as fleet:
            fleet.bootstrap(fleet.add(REDIS, 1, "--keep-on-restart"), ENTRIES)
            stop_agent(fleet, "n1")
            fleet.servers["n1"].save()
            fleet.restart_redis("n1")
            # The agent remembers the choice.
            fleet.edit_agent_flags("n1", "--keep-on-restart", "")
            fleet.start_agent("n1")
            wait_for_finding(fleet, "store_reset", "kept the entries")
            self.assertEqual(held(fleet), len(ENTRIES))
            fleet.restart_redis("n1")
            wait_for_finding(fleet, "entries_lost", "last fence")
            self.assertEqual(held(fleet), 0)

    @pytest.mark.long
    def test_an_agent_can_be_told_to_stop_keeping_the_entries(self) -> None:
        with running_fleet(slot_bits=4) as fleet:
            fleet.bootstrap(fleet.add(REDIS, 1, "--keep-on-restart"), ENTRIES)
            stop_agent(fleet, "n1")
            fleet.servers["n1"].save()
            fleet.restart_redis("n1")
            fleet.edit_agent_flags("n1", "--keep-on-restart", "--empty-on-restart")
            fleet.start_agent("n1")
            wait_for_finding(fleet, "entries_lost", "without --keep-on-restart")
            self.assertEqual(held(fleet), 0)

    def test_a_recovery_purges_only_after_its_preview_has_warned(self) -> None:
        recover = f"ring recover {RING}"
        kept, emptied = shown_under("redis/operate", "What happens to a cache")

        def preview() -> str:
            command = [fleet.binary, *recover.split(), "--endpoints", fleet.endpoint]
            return subprocess.check_output(command, text=True, timeout=TIMEOUT)

        with running_fleet(slot_bits=4) as fleet:
            fleet.bootstrap(fleet.add(REDIS, 2), ENTRIES)
            stop_agent(fleet, "n2")
            fleet.restore_control_plane()
            fleet.start_agent("n2")
            wait_until("all reports", lambda: not fleet.run(recover)["absent"])
            self.assertFalse(fleet.run(recover)["purges"])
            assert_output([kept], preview())
            fleet.run(f"{recover} --adopt")
            fleet.wait_for_adoption()
            self.assertEqual(held(fleet), len(ENTRIES))

            stop_agent(fleet, "n2")
            fleet.restore_control_plane()
            wait_until("n1's report", lambda: fleet.run(recover)["absent"] == ["n2"])
            self.assertTrue(fleet.run(recover)["purges"])
            assert_output([emptied], preview())
            with self.assertRaisesRegex(RuntimeError, "add --accept"):
                fleet.run(f"{recover} --adopt --absent n2")
            self.assertEqual(held(fleet), len(ENTRIES))
            result = str(fleet.run(f"{recover} --adopt --absent n2 --accept"))
            self.assertIn("are being emptied", result)
            self.assertNotIn("on hold", result)
            fleet.start_agent("n2")
            fleet.wait_for_adoption()
            wait_for_finding(fleet, "entries_lost", "because the ring was recovered")
            self.assertEqual(held(fleet), 0)

    def test_a_server_with_an_append_only_file_is_adopted_only_with_a_choice(
        self,
    ) -> None:
        with running_fleet(slot_bits=4) as fleet, Processes() as processes:
            port = processes.start_redis(REDIS)
            with redis.Redis(HOST, port) as server:
                server.config_set("appendonly", "yes")
            agent = free_port()
            line = f"redis serve --ring {RING} --node new --zone z1 --data-dir new"
            line += f" --server {HOST}:{port} --listen {HOST}:{agent}"
            command = [fleet.binary, *line.split(), "--endpoints", fleet.endpoint]
            with self.assertRaisesRegex(RuntimeError, "--empty-on-restart"):
                processes.spawn("undecided", free_port(), command)
            processes.spawn("decided", agent, [*command, "--empty-on-restart"])
            fleet.wait_for_agents(["new"])
