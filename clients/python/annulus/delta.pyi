from typing import Any

from .snapshot import EpochRef, Snapshot

def apply(
    held: EpochRef, base: dict[str, Any], snapshot: Snapshot, delta: dict[str, Any]
) -> dict[str, Any]: ...
