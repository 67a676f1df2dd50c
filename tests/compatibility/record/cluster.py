"""Records `cluster`: a server and four kv nodes, killed while a join copies data."""

from pathlib import Path
from typing import Any

from output import write_archive, write_json
from release import Release, wait_until

RING = "users"
NOT_FOUND = 6


def record(binary: Path, work: Path, output: Path) -> None:
    with Release(binary, work / "cluster") as release:
        release.bootstrap()
        release.run(f"ring create {RING} --soak 1s --grace 1s")
        for number in (1, 2, 3):
            release.start_node("kv", RING, number)
        release.run(f"ring found {RING} n1 n2 n3")
        release.wait_for_adoption(RING)
        values = _write_keys(release, "before", 240)

        # A small weight keeps the join short. The throttle keeps it from finishing.
        release.start_node("kv", RING, 4, "--weight 25 --throttle 100")
        join = release.run(f"node join {RING} n4 --detach")
        wait_until("a partial copy", lambda: _is_partly_copied(release))
        values |= _write_keys(release, "during", 60)
        expected = {
            "ring": RING,
            "nodes": release.nodes(RING),
            "join": join["change_id"],
            "keys": {key.hex(): _read(release, key, values[key]) for key in values},
            "epochs": {RING: release.checksums(RING)},
            "transition": release.show(RING)["transition"],
        }
        if not _is_partly_copied(release):
            raise RuntimeError("the join finished copying; lower the throttle")
    write_archive(output / "cluster.tar.gz", release.directory)
    write_json(output / "cluster.json", expected)


def _is_partly_copied(release: Release) -> bool:
    join = release.show(RING)["transition"]
    return bool(join and join["copies"] // 4 < join["copied"] < join["copies"])


def _write_keys(release: Release, prefix: str, count: int) -> dict[bytes, bytes | None]:
    """Writes, overwrites and deletes keys. Returns the last value of each."""
    writes: list[tuple[bytes, bytes | None]] = [
        (f"{prefix}:empty".encode(), b""),
        (prefix.encode().ljust(1024, b"k"), bytes(range(256))),
    ]
    for number in range(count):
        binary = bytes([0, 255, 10, number]) if number % 4 == 0 else b""
        key = binary + f"{prefix}:{number}".encode()
        writes.append((key, binary + f"first value of {number}".encode()))
        if number % 5 == 0:
            writes.append((key, None))
        if number % 3 == 0:
            writes.append((key, binary + f"second value of {number}".encode()))
    for key, value in writes:
        verb = "delete" if value is None else "put"
        release.run(f"kv {verb} {RING} --hex {key.hex()}", value or b"")
    return dict(writes)


def _read(release: Release, key: bytes, written: bytes | None) -> dict[str, Any]:
    code, value_hex = (NOT_FOUND, None) if written is None else (0, written.hex())
    found = release.run(f"kv get {RING} --hex {key.hex()}", code=code)
    if found["value_hex"] != value_hex:
        raise RuntimeError(f"wrote {written!r}, read {found}")
    return {"value_hex": found["value_hex"], "version": found["version"]}
