"""Records the compatibility fixtures with an unmodified release binary."""

import argparse
import tempfile
from collections.abc import Callable
from pathlib import Path

from . import (
    balancer,
    client_files,
    cluster,
    commands,
    exclusive,
    fjall,
    kv,
    maintenance,
    outage,
    postgres_move,
    rebuild,
    redis_move,
    redis_ring,
    repartition,
    shard_move,
    sidecar,
    sqlite_move,
    tokens,
)

NAMES = ["commands", "cluster", "tokens", "repartition", "redis", "sidecar", "clients"]
NAMES += ["fjall", "rebuild", "balancer", "exclusive", "outage", "redis-move"]
NAMES += ["sqlite-move", "postgres-move", "maintenance", "shard-move", "kv"]


def _absolute(text: str) -> Path:
    return Path(text).resolve()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=_absolute, help="the release's annulus binary")
    parser.add_argument("source", type=_absolute, help="the release's source tree")
    parser.add_argument("output", type=_absolute, help="directory for the fixtures")
    parser.add_argument("--only", choices=NAMES, action="append")
    parser.add_argument("--model", type=_absolute, help="keep the model build here")
    parser.add_argument(
        "--postgres",
        type=_absolute,
        default="target/tools/postgresql-15/bin",
        help="the programs of the oldest supported PostgreSQL",
    )
    args = parser.parse_args()
    binary, source, output = args.binary, args.source, args.output
    output.mkdir(parents=True, exist_ok=True)

    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)
        model = args.model or work / "model"
        recorders: dict[str, Callable[[], None]] = {
            "commands": lambda: commands.record(binary, source, model, work, output),
            "cluster": lambda: cluster.record(binary, work, output),
            "tokens": lambda: tokens.record(binary, work, output),
            "repartition": lambda: repartition.record(binary, work, output),
            "sidecar": lambda: sidecar.record(binary, work, output),
            "redis": lambda: redis_ring.record(binary, work, output),
            "clients": lambda: client_files.record(binary, source, work, output),
            "fjall": lambda: fjall.record(binary, work, output),
            "rebuild": lambda: rebuild.record(binary, work, output),
            "balancer": lambda: balancer.record(binary, work, output),
            "exclusive": lambda: exclusive.record(binary, work, output),
            "outage": lambda: outage.record(binary, work, output),
            "redis-move": lambda: redis_move.record(binary, work, output),
            "sqlite-move": lambda: sqlite_move.record(binary, source, work, output),
            "postgres-move": lambda: postgres_move.record(
                binary, args.postgres, work, output
            ),
            "maintenance": lambda: maintenance.record(binary, source, work, output),
            "shard-move": lambda: shard_move.record(binary, work, output),
            "kv": lambda: kv.record(binary, source, work, output),
        }
        for name in args.only or NAMES:
            print(f"recording {name}", flush=True)
            recorders[name]()


if __name__ == "__main__":
    main()
