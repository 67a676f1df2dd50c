"""Records `kv`: three kv nodes with tags and revived records, and an export file.

The revived records take three ownership terms of one slot:

1. Only `n1` stores a put, a delete and a transaction, and is killed.
2. `n2` takes over, which raises the watermark of `n3` above them, and is killed.
3. `n1` takes over again. `n3` is killed before they reach it. `n2` returns and gets
   them, so reads return them.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from .keys import NOT_FOUND, RING, read_keys, write_keys
from .kv_calls import KvCalls
from .output import write_archive, write_gzip, write_json
from .proxy import Proxy
from .release import NODE_PORT, PROXY_PORT, Release, address, wait_until

NODES = {"n1": 1, "n2": 2, "n3": 3}
UNKNOWN_OUTCOME = 5
# The key of every revived record contains this word, and no other key does.
MARKER = "revived"
FIRST, REVIVED = "acknowledged", "stored by n1 alone"
# Each tag's transactions. A head is spilled if it exceeds 2 KiB or holds a delete.
TAGS: dict[str, list[dict[str, str | None]]] = {
    "unspilled": [{"row-a": "1", "row-b": "2"}, {"row-b": "3", "row-empty": ""}],
    "spilled": [{"row-a": "1", "row-large": "x" * 3_000}],
    "overlaid": [{"row-a": "1", "row-b": "2"}, {"row-b": None}, {"row-a": "3"}],
    "emptied": [{"row-a": "1"}, {"row-a": None}],
}


class Nodes:
    """The ring's nodes. Each advertises the port of its own proxy."""

    def __init__(self, release: Release, calls: KvCalls, stack: ExitStack) -> None:
        self.release, self.calls = release, calls
        self.proxies = {
            name: stack.enter_context(Proxy(PROXY_PORT + number, NODE_PORT + number))
            for name, number in NODES.items()
        }

    def start(self, name: str) -> None:
        number = NODES[name]
        flags = f"--advertise {address(PROXY_PORT + number)} --memory 16MiB"
        self.release.start_node("kv", RING, number, flags)

    def wait_for_owner(self, key: str, name: str) -> None:
        wait_until(f"{name} to take over", lambda: self.calls.owner(key) == name)

    def stores(self, name: str, text: str) -> bool:
        """Whether a node's journal has `text`. It holds keys and small values verbatim."""
        files = (self.release.directory / name).rglob("*.jnl")
        return any(text.encode() in file.read_bytes() for file in files)


def record(binary: Path, source: Path, work: Path, output: Path) -> None:
    with Release(binary, work / "kv") as release, ExitStack() as stack:
        nodes = Nodes(release, KvCalls(release, source, work), stack)
        release.bootstrap()
        release.run(f"ring create {RING} --slot-bits 2 --hash-tags --grace 24h")
        for name in NODES:
            nodes.start(name)
        release.run(f"ring bootstrap {RING} n1 n2 n3")
        release.run(f"ring liveness {RING} --down-after 5s")
        # Only failovers change an owner from here on.
        release.run(f"ring pause {RING} --reason recording")
        release.wait_for_adoption(RING)
        values = write_keys(release, "plain", 12)
        tags = {tag: _write_tag(nodes.calls, tag, TAGS[tag]) for tag in TAGS}
        _check_spills(nodes)

        names = (f"{MARKER}-{number}" for number in range(100))
        tag = next(name for name in names if nodes.calls.owner(name) == "n1")
        revived = _revive(nodes, tag)
        tags[tag] = {"row-a": REVIVED, "row-b": REVIVED}
        wait_until(
            "the written rows",
            lambda: all(nodes.calls.rows(name) == tags[name] for name in tags),
        )
        release.run(f"kv export {RING} export.kv")
        expected = {
            "ring": RING,
            "nodes": release.nodes(RING),
            "keys": read_keys(release, values),
            "revived": revived,
            "tags": tags,
            "epochs": {RING: release.checksums(RING)},
            "export": release.run("kv verify export.kv"),
        }
        release.kill("s1")
    if nodes.stores("n3", REVIVED) or not nodes.stores("n2", REVIVED):
        raise RuntimeError("expected the revived records on n2 and not on n3")
    write_archive(output / "kv.tar.gz", release.directory)
    write_json(output / "kv.json", expected)
    write_gzip(output / "kv.export.gz", (release.directory / "export.kv").read_bytes())


def _write_tag(
    calls: KvCalls, tag: str, transactions: list[dict[str, str | None]]
) -> dict[str, str]:
    """Returns the rows that the transactions leave."""
    rows: dict[str, str | None] = {}
    wait_until(f"{tag} to serve", lambda: calls.rows(tag) is not None)
    for writes in transactions:
        response = calls.txn(tag, writes)
        if not response.done.succeeded:
            raise RuntimeError(f"a transaction on {tag} failed: {response}")
        rows |= writes
    return {key: value for key, value in rows.items() if value is not None}


def _check_spills(nodes: Nodes) -> None:
    """A row's key ends with its tag in braces, the byte 1 and the user's key."""
    wait_until(
        "the spills",
        lambda: all(
            nodes.stores(name, f"{{{tag}}}\x01row-a")
            for name in NODES
            for tag in ("spilled", "overlaid", "emptied")
        ),
    )
    if nodes.stores("n1", "{unspilled}\x01"):
        raise RuntimeError("the release spilled a small head")


def _revive(nodes: Nodes, tag: str) -> dict[str, Any]:
    """Revives records in the slot of `tag`. Returns the plain ones, as reads saw them."""
    release, calls, proxies = nodes.release, nodes.calls, nodes.proxies
    put, deleted, probe = (f"{{{tag}}}{name}" for name in ("put", "deleted", "probe"))
    _write_tag(calls, tag, [{"row-a": FIRST}])
    for key in put, deleted, probe, probe:
        release.run(f"kv put {RING} {key}", FIRST.encode())
    _write_without_quorum(nodes, tag, put, deleted)
    stranded = {key: calls.stale_read("n1", key) for key in (put, deleted)}

    # The leader prefers a successor that can call its peer, so block the successor.
    release.kill("n1")
    proxies["n3"].unblock()
    nodes.wait_for_owner(tag, "n2")
    proxies["n2"].unblock()
    highest = max(found["version"] for found in stranded.values())

    def has_n3_passed_them() -> bool:
        release.run(f"kv put {RING} {probe}", FIRST.encode())
        return bool(calls.stale_read("n3", put)["watermark"][0] > highest[0])

    wait_until("n3 to enter the second term", has_n3_passed_them)

    release.kill("n2")
    proxies["n1"].block()
    proxies["n3"].blocks_at = MARKER.encode()
    nodes.start("n1")
    nodes.wait_for_owner(tag, "n1")
    wait_until("n1 to resend its records", lambda: proxies["n3"].is_blocked)
    lagging = {key: calls.stale_read("n3", key) for key in stranded}
    release.kill("n3")

    proxies["n1"].unblock()
    nodes.start("n2")
    revived = {}
    for key, value in (put, REVIVED), (deleted, None):
        _wait_for_read(release, key, value)
        owners = calls.stale_read("n1", key)
        if owners["version"] != stranded[key]["version"]:
            raise RuntimeError(f"the release gave {key} a new position: {owners}")
        if lagging[key]["value"] != FIRST:
            raise RuntimeError(f"n3 received {key}; record again")
        revived[key] = {
            "value": value,
            "position": owners["version"],
            "n3": lagging[key],
        }
    return revived


def _write_without_quorum(nodes: Nodes, tag: str, put: str, deleted: str) -> None:
    """The writes run at once, before `n1` learns that it has lost its followers."""
    for name in "n2", "n3":
        nodes.proxies[name].block()
    run = nodes.release.run
    with ThreadPoolExecutor() as pool:
        writes = [
            pool.submit(run, f"kv {line} --timeout 2s", stdin, UNKNOWN_OUTCOME)
            for line, stdin in (
                (f"put {RING} {put}", REVIVED.encode()),
                (f"delete {RING} {deleted}", b""),
            )
        ]
        response = nodes.calls.txn(tag, {"row-a": REVIVED, "row-b": REVIVED})
        for write in writes:
            write.result()
    if not response.refused.HasField("unknown"):
        raise RuntimeError(f"expected an unknown outcome, found {response}")


def _wait_for_read(release: Release, key: str, value: str | None) -> None:
    code, value_hex = (NOT_FOUND, None) if value is None else (0, value.encode().hex())
    wait_until(
        f"a linearizable read of {key}",
        lambda: (
            release.run(f"kv get {RING} {key}", code=code)["value_hex"] == value_hex
        ),
    )
