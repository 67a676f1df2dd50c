"""Makes the calls of the release's `kv.proto` that its CLI lacks."""

import importlib
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import grpc

from .keys import RING
from .release import NODE_PORT, Release, address

TIMEOUT_MS = 2_000
MAX_ROWS = 1_000


class KvCalls:
    def __init__(self, release: Release, source: Path, work: Path) -> None:
        command = [sys.executable, "-m", "grpc_tools.protoc", f"--python_out={work}"]
        command += [f"-I{source}/stores/kv/proto", "kv.proto"]
        subprocess.run(command, check=True, timeout=60)
        sys.path.append(str(work))
        self._schema = importlib.import_module("kv_pb2")
        self._release = release

    def owner(self, key: str) -> str:
        (route,) = self._release.lookup(RING, [key.encode()])
        return str(route["replicas"][0]["node"])

    def txn(self, tag: str, writes: Mapping[str, str | None]) -> Any:
        """Lists a tag's keys, and then writes or deletes some. Returns the response."""
        items = [
            {"key": key.encode(), "value": None if value is None else value.encode()}
            for key, value in writes.items()
        ]
        fields = {"tag": tag.encode(), "writes": items, "lists": [{"limit": MAX_ROWS}]}
        return self._call(self.owner(tag), "Txn", fields)

    def rows(self, tag: str) -> dict[str, str] | None:
        """Returns a tag's keys and values, or `None` if its owner refuses."""
        response = self.txn(tag, {})
        if not response.HasField("done"):
            return None
        entries = response.done.lists[0].entries
        return {entry.key.decode(): entry.value.decode() for entry in entries}

    def stale_read(self, node: str, key: str) -> dict[str, Any]:
        """Returns a replica's own record, and its watermark. Positions are [term, seq]."""
        fields = {"key": key.encode(), "mode": "READ_MODE_ANY"}
        response = self._call(node, "Get", fields)
        if not response.HasField("found"):
            raise RuntimeError(f"{node} refused a stale read of {key}: {response}")
        found = response.found
        return {
            "value": found.value.decode() if found.HasField("value") else None,
            "version": [found.version.reign, found.version.seq],
            "watermark": [found.watermark.reign, found.watermark.seq],
        }

    def _call(self, node: str, method: str, fields: Mapping[str, object]) -> Any:
        """Calls a node at its own port, so that a blocked proxy has no effect."""
        status = self._release.show(RING)
        stamp = {name: int(status[name]) for name in ("generation", "epoch")}
        request = getattr(self._schema, f"{method}Request")(
            stamp=stamp | {"ring": RING}, timeout_ms=TIMEOUT_MS, **fields
        )
        target = address(NODE_PORT + int(node.removeprefix("n")))
        with grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)]) as channel:
            call = channel.unary_unary(f"/annulus.kv.v1.Kv/{method}")
            try:
                response = call(request.SerializeToString(), timeout=30)
            except grpc.RpcError as error:
                raise RuntimeError(f"{method} failed on {node}") from error
        return getattr(self._schema, f"{method}Response").FromString(response)
