"""A join or drain that a test follows step by step."""

import base64
import random

from annulus.messages import COPYING, SWITCHED

from harness.fleet import REDIS, RING, Fleet
from harness.processes import wait_until

# The throttle and the ballast keep each copy open for seconds on a fast machine.
THROTTLE = "--throttle 250KB --throttle-out 250KB"
BALLAST = {
    f"ballast:{index}": base64.b64encode(random.randbytes(1_500)).decode()
    for index in range(1_200)
}


def bootstrap(fleet: Fleet, servers: int = 3, program: str = REDIS) -> None:
    fleet.bootstrap(fleet.add(program, servers, THROTTLE), BALLAST)


def holders(fleet: Fleet) -> set[str]:
    return {node.node_id for nodes in fleet.client.table().lists for node in nodes}


def current_step(fleet: Fleet) -> int:
    """Returns 0 between transitions."""
    transition = fleet.client.table().snapshot.transition
    return transition.step if transition else 0


def shared_step(fleet: Fleet, key: str) -> int:
    """Returns the step of the transition that moves `key`, or 0."""
    table = fleet.client.table()
    transition = table.snapshot.transition
    moves = len(table.route(key).write_set) > table.snapshot.replication.rf
    return transition.step if transition and moves else 0


class Move:
    """Joins a new server or drains a member, and returns once the copy has begun."""

    def __init__(
        self,
        fleet: Fleet,
        verb: str,
        program: str = REDIS,
        node: str = "",
        flags: str = "",
    ) -> None:
        self._fleet, self._before = fleet, holders(fleet)
        if verb == "join":
            self.node = node or fleet.add(program, 1, THROTTLE)[0]
        else:
            self.node = node or min(self._before)
        line = f"node {verb} {RING} {self.node} --detach {flags}"
        self.id = fleet.run(line)["change_id"]
        wait_until("the copy", lambda: current_step(fleet) >= COPYING)

    def pause(self) -> None:
        self._fleet.run(f"ring pause {RING} --reason test")
        assert current_step(self._fleet) == COPYING, "the copy ended before the pause"

    def pause_after_first_keys(self) -> list[str]:
        """Returns the ballast that a joining server has received, lowest slots first."""
        incoming, route = self._fleet.servers[self.node], self._fleet.client.route
        wait_until("copied keys", lambda: len(incoming.keys("ballast:*")) >= 40)
        self.pause()
        return sorted(filter(incoming.exists, BALLAST), key=lambda key: route(key).slot)

    def resume(self) -> None:
        self._fleet.run(f"ring resume {RING}")

    def wait_for_soak(self) -> None:
        wait_until("the soak", lambda: current_step(self._fleet) == SWITCHED)

    def finish(self) -> None:
        self.wait_for_soak()
        self._fleet.run(f"change settle {RING}")
        self._wait_for_end(self._before ^ {self.node})

    def abort(self, flags: str = "") -> None:
        self._fleet.run(f"change abort {RING} {self.id} {flags}")
        self._wait_for_end(self._before)

    def _wait_for_end(self, expected: set[str]) -> None:
        wait_until("the end of the change", lambda: not current_step(self._fleet))
        self._fleet.wait_for_adoption()
        assert holders(self._fleet) == expected, holders(self._fleet)
