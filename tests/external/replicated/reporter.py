"""Tells Annulus of the store's elections, and of members that stop or return.

Usage: python -m replicated.reporter ANNULUS ENDPOINTS RING
"""

import json
import subprocess
import sys
import time
from contextlib import suppress

from replicated.wire import Json, Refused, call

POLL_INTERVAL = 0.5
PROBE_TIMEOUT = 3.0
DOWN_AFTER = 2.0


class Reporter:
    def __init__(self, binary: str, endpoints: str, ring: str) -> None:
        self.binary, self.endpoints, self.ring = binary, endpoints, ring
        self.reported_terms: dict[int, int] = {}
        self.unresponsive_since: dict[str, float] = {}

    def annulus(self, line: str) -> Json | None:
        """Returns `None` if the command fails. The next round then tries again."""
        flags = ["--endpoints", self.endpoints, "-o", "json"]
        command = [self.binary, *line.split(), *flags]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode or not line.startswith("status"):
            outcome = " ".join(result.stderr.split()) if result.returncode else "done"
            print(f"{line}: {outcome}", file=sys.stderr)
        return None if result.returncode else dict(json.loads(result.stdout))

    def run_round(self) -> None:
        # The epoch is read before the stores are asked, so that a delayed report is refused.
        if status := self.annulus(f"status {self.ring}"):
            ring = status["rings"][0]
            as_of = f"--generation {ring['generation']} --epoch {ring['epoch']}"
            for node in ring["nodes"]:
                if node["member"]:
                    self.report_member(node, as_of)

    def report_member(self, node: Json, as_of: str) -> None:
        name, address = node["node"], node["endpoint"]
        try:
            status = call(address, "status", PROBE_TIMEOUT)
        except OSError:
            since = self.unresponsive_since.setdefault(name, time.monotonic())
            if not node["down"] and time.monotonic() - since > DOWN_AFTER:
                self.annulus(f"node down {self.ring} {name}")
            return
        self.unresponsive_since.pop(name, None)
        if node["down"]:
            self.annulus(f"node up {self.ring} {name}")
        # Each term is reported once, whatever the map says. Between a switch and its
        # activation, the map differs from the store although no election has happened.
        for slot, term in status["primary_of"]:
            if term > self.reported_terms.get(slot, 0):
                with suppress(Refused, OSError):
                    self.report_primary(name, address, slot, as_of)

    def report_primary(self, name: str, address: str, slot: int, as_of: str) -> None:
        # A deposed primary may not know it yet, so a quorum has to confirm the answer.
        term = call(address, "inspect", slot=slot)["version"][0]
        line = f"node promote {self.ring} {name} --slots {slot} {as_of}"
        if self.annulus(line) is not None:
            self.reported_terms[slot] = term


if __name__ == "__main__":
    reporter = Reporter(*sys.argv[1:])
    while True:
        reporter.run_round()
        time.sleep(POLL_INTERVAL)
