"""The commands of the chat examples and the probes. Each takes a port."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

from counters import ROOT, rust_counter

CHAT = ROOT / "clients/examples/chat"
PROBES = ROOT / "tests/exclusive/probes"


def build_go_programs(directory: Path) -> None:
    """Builds them for this process and its children."""
    for name, source in [("chat", CHAT), ("probe", PROBES)]:
        binary = os.environ[f"ANNULUS_GO_{name.upper()}"] = str(directory / name)
        command = ["go", "build", "-buildvcs=false", "-o", binary, "."]
        subprocess.run(command, cwd=source, check=True)


def _command(name: str, source: Path, language: str) -> str:
    match language:
        case "go":
            return shlex.quote(os.environ[f"ANNULUS_GO_{name.upper()}"])
        case "python":
            return shlex.join([sys.executable, f"{source}/{name}.py"])
        case "node":
            return shlex.join(["node", f"{source}/{name}.js"])
        case "rust":
            return shlex.quote(str(Path(rust_counter()).with_name(name)))
        case _:
            return language


def chat_command(language: str) -> str:
    return _command("chat", CHAT, language)


def probe_command(language: str) -> str:
    return _command("probe", PROBES, language)
