"""Keys above the size at which a replica needs more than an ordinary image."""

import random

from harness.gateway_wire import Command

BYTES = 1_200_000
MEMBERS = 3_000
MEMBER_BYTES = BYTES // MEMBERS
# A script's writes are never replayed.
ROTATE = "return redis.call('RPUSH', KEYS[1], redis.call('LPOP', KEYS[1]) .. ARGV[1])"


class LargeKeys:
    """Pages that are replaced, boards whose writes are replayed, and scripted queues."""

    def __init__(self, count: int, seed: int = 0) -> None:
        self._random = random.Random(seed)
        self.pages, self.boards, self.queues = (
            [f"{kind}:{index}" for index in range(count)]
            for kind in ("page", "board", "queue")
        )
        self._members = [self._random.randbytes(MEMBER_BYTES) for _ in range(MEMBERS)]

    def create(self) -> list[Command]:
        scored = [word for member in self._members for word in (0, member)]
        commands: list[Command] = [self._replace(page) for page in self.pages]
        commands += [("ZADD", board, *scored) for board in self.boards]
        commands += [("RPUSH", queue, *self._members) for queue in self.queues]
        return commands

    def write(self) -> list[Command]:
        """Each reply depends on the key's earlier contents."""
        choice = self._random.choice
        page, board = choice(self.pages), choice(self.boards)
        replaces = self._random.random() < 0.1
        return [
            self._replace(page) if replaces else ("APPEND", page, "!"),
            ("ZINCRBY", board, 1, choice(self._members[:20])),
            ("ZCARD", board),
            ("EVAL", ROTATE, 1, choice(self.queues), "!"),
        ]

    def read(self) -> list[Command]:
        commands: list[Command] = [("GET", page) for page in self.pages]
        commands += [("ZRANGE", board, 0, -1, "WITHSCORES") for board in self.boards]
        commands += [("LRANGE", queue, 0, -1) for queue in self.queues]
        return commands

    def _replace(self, page: str) -> Command:
        return "SET", page, self._random.randbytes(BYTES)
