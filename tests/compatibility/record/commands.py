"""Records the `commands` fixtures: one Raft log that covers every command."""

import json
from pathlib import Path
from typing import Any

from . import episodes, features, raft, scripted
from .model import Decision, Model
from .output import write_archive, write_gzip, write_json
from .release import Release, wait_until


def record(binary: Path, source: Path, build: Path, work: Path, output: Path) -> None:
    model = Model(source, build)
    log = model.replay(scripted.surround(model, episodes.select(model)))
    coverage = features.summarize(log, model.variants())
    entries = [decision.text for decision in log]
    schema = raft.compile_schema(source, work)

    with Release(binary, work / "commands") as release:
        _load(release, schema, entries, len(entries))
        snapshot = _read_snapshot(release, len(entries))
    _check_outcomes(log, snapshot)
    write_gzip(output / "commands.jsonl.gz", "\n".join([*entries, ""]).encode())
    write_gzip(output / "commands.snapshot.gz", snapshot)
    coverage["state_hash"] = model.state_hash(_content(snapshot)["state"])
    write_json(output / "commands.json", coverage)

    # Epochs that the server publishes as leader are also part of the fixture.
    for name, snapshot_index in (
        ("commands-log", None),
        ("commands-snapshot", len(entries) * 2 // 3),
    ):
        with Release(binary, work / name) as release:
            _load(release, schema, entries, snapshot_index)
            if snapshot_index:
                _read_snapshot(release, snapshot_index)
            rings = _content(snapshot)["state"]["rings"]
            epochs = {ring: release.checksums(ring) for ring in rings}
        write_archive(output / f"{name}.tar.gz", release.directory)
        expected = {"snapshot_index": snapshot_index, "epochs": epochs}
        write_json(output / f"{name}.json", expected)


def _load(
    release: Release, schema: Any, entries: list[str], snapshot_index: int | None
) -> None:
    """Starts a server that applies `entries` and snapshots at `snapshot_index`."""
    interval = snapshot_index or 2 * len(entries)
    config = f"[log]\nsnapshot_every = {interval}\n"
    (release.directory / "server.toml").write_text(config)
    release.start_server("--config server.toml")
    raft.replicate(schema, entries, commit=snapshot_index or len(entries))
    wait_until("the server to become leader", lambda: release.run("ring list"))


def _read_snapshot(release: Release, index: int) -> bytes:
    wait_until("a log snapshot", lambda: any(release.directory.rglob("*.snapshot")))
    (path,) = release.directory.rglob("*.snapshot")
    snapshot = path.read_bytes()
    found = _content(snapshot)["meta"]["last_log_id"]["index"]
    if found != index:
        raise RuntimeError(f"the log snapshot ends at index {found}, expected {index}")
    return snapshot


def _content(snapshot: bytes) -> Any:
    _magic, _hash, body = snapshot.split(b"\n", 2)
    return json.loads(body)


def _check_outcomes(log: list[Decision], snapshot: bytes) -> None:
    """Checks that the binary answered each request ID as the model did."""
    # An ID keeps its first answer, even if another request reuses it.
    expected = {
        decision.entry["request_id"]: decision.outcome
        for decision in reversed(log)
        if decision.entry["request_id"]
    }
    answers = _content(snapshot)["state"]["answers"]
    if {request_id: outcome for _, request_id, outcome, *_ in answers} != expected:
        raise RuntimeError("the binary and the model disagree; check their versions")
