"""Replicates prepared entries to an empty server through its Raft service."""

import importlib
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import grpc

from .release import SERVER_PORT, address

# The ID that the membership model puts in its `Init` command.
CLUSTER_ID = 7
# The release's highest feature level.
LEVEL = 8


def compile_schema(source: Path, directory: Path) -> Any:
    """Returns the Python module generated from the release's `raft.proto`."""
    command = [sys.executable, "-m", "grpc_tools.protoc", f"--python_out={directory}"]
    command += [f"-I{source}/proto", *map(str, source.glob("proto/annulus/v1/*.proto"))]
    subprocess.run(command, check=True, timeout=60)
    sys.path.append(str(directory))
    return importlib.import_module("annulus.v1.raft_pb2")


def replicate(schema: Any, entries: list[str], commit: int) -> None:
    """Appends entries from index 1 as the leader of term 1 and commits up to `commit`.

    Index 0 makes the server the only voter. It then elects itself and commits the
    rest, so all entries must arrive in one request.
    """
    voters = {"configs": [[1]], "nodes": {"1": {"addr": address(SERVER_PORT)}}}
    append = schema.AppendRequest(
        vote={"term": 1, "node_id": 2, "committed": True},
        leader_commit={"term": 1, "index": commit},
    )
    append.entries.add(log_id={"index": 0}, membership=json.dumps(voters).encode())
    for index, entry in enumerate(entries, start=1):
        append.entries.add(log_id={"term": 1, "index": index}, normal=entry.encode())
    _call("Enlist", schema.EnlistRequest(cluster_id=CLUSTER_ID.to_bytes(16, "big")))
    response = schema.AppendResponse.FromString(_call("Append", append))
    if response.outcome != schema.AppendResponse.OUTCOME_SUCCESS:
        raise RuntimeError(f"the server did not append the entries: {response}")


def _call(method: str, request: Any) -> bytes:
    metadata = (
        ("annulus-to-server", "1"),
        ("annulus-cluster", f"{CLUSTER_ID:032x}"),
        ("annulus-level", str(LEVEL)),
        ("annulus-max-level", str(LEVEL)),
    )
    with grpc.insecure_channel(address(SERVER_PORT)) as channel:
        call = channel.unary_unary(f"/annulus.v1.Raft/{method}")
        return bytes(call(request.SerializeToString(), metadata=metadata, timeout=60))
