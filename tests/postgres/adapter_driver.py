"""Controls the Node.js or Go adapter in another process, with one JSON object per line.

| `call` | What the driver does |
|---|---|
| `transaction`, `each` | Calls the adapter, and replies `entered` whenever the callback starts |
| `sql` | Runs a statement on the newest callback's handle, even after that has ended |
| `return`, `throw` | Ends the callback. It throws its last statement's error, or a new one |
| `query` | Runs a statement for several tenants at once, with the tenant's text as `$1` |
| `close` | Closes the adapter |

A statement or a finished call replies with `rows`, or with `error`, `sqlstate` and
`message`. The `error` is `own` if it is the very one that the callback threw.
"""

import json
import queue
import subprocess
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from harness.paths import go_program
from harness.processes import TIMEOUT

DRIVERS = Path(__file__).parent / "adapter_drivers"
DONE: dict[str, Any] = {"rows": []}


class Driver:
    def __init__(self, language: str, settings: dict[str, object]) -> None:
        node = ["node", f"{DRIVERS}/driver.mjs"]
        program = node if language == "node" else [go_program(DRIVERS)]
        self.language = language
        self.process = subprocess.Popen(
            [*program, json.dumps(settings)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._replies = queue.Queue[str]()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        for line in self.process.stdout or []:
            self._replies.put(line)
        self._replies.put('{"error": "the driver has exited"}')

    def close(self) -> None:
        with self.process:
            self.process.kill()
            self._reader.join()

    def finish(self) -> int:
        """Ends the input, and returns the exit code."""
        assert self.process.stdin
        self.process.stdin.close()
        return self.process.wait(TIMEOUT)

    def send(self, call: str, **fields: object) -> None:
        print(json.dumps({"call": call, **fields}), file=self.process.stdin, flush=True)

    def receive(self) -> Any:
        return json.loads(self._replies.get(timeout=TIMEOUT))

    def call(self, call: str, **fields: object) -> Any:
        self.send(call, **fields)
        return self.receive()

    def expect(self, key: str, reply: Any) -> Any:
        assert key in reply, f"{self.language}: expected {key}, found {reply}"
        return reply[key]

    def begin(self, tenant: object, **options: object) -> None:
        self.expect("entered", self.call("transaction", tenant=tenant, options=options))

    def commit(self) -> None:
        self.expect("rows", self.call("return"))

    def sql(self, sql: str) -> Any:
        return self.expect("rows", self.call("sql", sql=sql))

    def query(self, tenants: Iterable[object], sql: str) -> Any:
        return self.expect("rows", self.call("query", tenants=list(tenants), sql=sql))

    def visit(self, reply: Any, sql: str) -> list[Any]:
        """From this reply on, runs `sql` in each visit, and returns the first column."""
        found = []
        while reply != DONE:
            self.expect("entered", reply)
            found += [row[0] for row in self.sql(sql)]
            reply = self.call("return")
        return found

    def each(self, sql: str, **options: object) -> list[Any]:
        return self.visit(self.call("each", options=options), sql)
