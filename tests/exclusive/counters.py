"""Starts the example counter services, and finds keys for their slots."""

import itertools
import os
import shlex
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

from annulus import hashes
from fleet import Processes

ROOT = Path(__file__).resolve().parents[2]
LANGUAGES = ["go", "python", "node", "rust"]


class LoggedProcesses(Processes):
    """Keeps its directory, which the runner deletes if the case passes."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix=f"{name}-"))


def build_go_counter(directory: Path) -> None:
    """Builds it for this process and its children, unless the environment names one."""
    if "ANNULUS_GO_COUNTER" not in os.environ:
        binary = str(directory / "counter")
        command = ["go", "build", "-buildvcs=false", "-o", binary, "./examples/counter"]
        subprocess.run(command, cwd=ROOT / "clients/go", check=True)
        os.environ["ANNULUS_GO_COUNTER"] = binary


def rust_counter() -> str:
    path = os.getenv("ANNULUS_RUST_COUNTER") or str(
        Path(os.environ["ANNULUS_BIN"]).resolve().parents[1] / "debug/examples/counter"
    )
    if not os.path.isfile(path):
        raise FileNotFoundError(
            f"the Rust counter {path} does not exist; set ANNULUS_RUST_COUNTER, or run"
            " `cargo test --workspace --no-run`"
        )
    return os.path.abspath(path)


def counter_command(counter: str, port: int) -> list[str]:
    """`counter` is one of `LANGUAGES` or a command line."""
    match counter:
        case "go":
            command = [os.path.abspath(os.environ["ANNULUS_GO_COUNTER"])]
        case "python":
            command = [sys.executable, f"{ROOT}/clients/python/examples/counter.py"]
        case "node":
            command = ["node", f"{ROOT}/clients/node/examples/counter.js"]
        case "rust":
            command = [rust_counter()]
        case _:
            command = shlex.split(counter)
    return [*command, str(port)]


@cache
def slot_keys(slot_bits: int, hash_name: str = "xxh3-64", seed: int = 0) -> list[str]:
    """One key for each slot, in slot order."""
    function = hashes.of(hash_name)
    found: dict[int, str] = {}
    for index in itertools.count():
        key = f"key-{index}"
        found.setdefault(function(seed, key.encode()) >> 64 - slot_bits, key)
        if len(found) == 1 << slot_bits:
            break
    return [found[slot] for slot in sorted(found)]
