"""Runs the cells of the table. Each kind of ring has one cluster, in a process of its own."""

import argparse
import logging
import re
import shutil
import sys
import tempfile
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from counters import ROOT, LoggedProcesses, build_go_counter
from deployment import Deployment
from expectations import HARMED_NODE, KINDS, SAMPLE, TABLE, Allowed, Cell, Procedure
from procedures import restore_store
from tls_cluster import Cluster, poll

# These warnings last for minutes after a loss.
LOSS_REPORTS = ("warning entries_lost:", "warning state_lost:")


def check_manual() -> None:
    page = " ".join((ROOT / "docs/operations/maintenance.md").read_text().split())
    for cell in {cell for row in TABLE.values() for cell in row if cell}:
        for allowed in filter(None, vars(cell).values()):
            assert allowed.sentence in page, f"the manual lacks {allowed.sentence!r}"


def run_cell(ring: Deployment, procedure: Procedure, cell: Cell) -> str:
    cluster = ring.cluster
    cluster.findings()
    logs = {log: log.stat().st_size for log in cluster.directory.glob("*.log")}

    def is_healthy() -> bool:
        expected = ("notice", *(LOSS_REPORTS if cell.lost_keys else ()))
        return all(finding.startswith(expected) for finding in cluster.findings())

    def is_reported(pattern: str) -> bool:
        cluster.findings()
        texts = (log.read_bytes()[start:] for log, start in logs.items())
        return any(re.search(pattern.encode(), text) for text in texts)

    def judge(what: str, found: list[str], allowed: Allowed | None) -> str:
        if found:
            assert allowed, "\n".join([f"{len(found)} {what}:", *found[:3], found[-1]])
            report = allowed.report.format(node=HARMED_NODE.get(procedure))
            poll(f"a report of the {what}", lambda: is_reported(report))
        return f"{len(found)} {what}"

    with ring.load(writes=procedure is not restore_store) as harm:
        procedure(ring)
        ring.settle()
        poll("`check` to pass", is_healthy)
    counts = [
        judge("lost keys", harm.lost_keys, cell.lost_keys),
        judge("lost updates", harm.lost_updates, cell.lost_updates),
        judge("failed requests", harm.failed_requests, cell.failed_requests),
    ]
    return ", ".join(counts)


def run_kind(kind: str, cells: list[tuple[Procedure, Cell]]) -> bool:
    """Keeps the logs of a failed cell, and runs the later cells on a new cluster."""
    name, failed = kind, False
    later: list[tuple[Procedure, Cell]] = []
    # The clients warn about each process that a procedure stops.
    logging.disable(logging.WARNING)
    with LoggedProcesses(kind) as processes:
        try:
            ring = KINDS[kind](Cluster(processes))
            ring.settle()
            later += cells
            while later:
                procedure, cell = later.pop(0)
                name, began = f"{kind}/{procedure.__name__}", time.monotonic()
                result = run_cell(ring, procedure, cell)
                took = time.monotonic() - began
                print(f"ok   {name:<36} {took:3.0f} s  {result}", flush=True)
        except Exception:  # noqa: BLE001 - the other cells continue.
            where = f"FAIL {name}; the logs are in {processes.directory}"
            print(where, traceback.format_exc(), sep="\n", flush=True)
            failed = True
    if not failed:
        shutil.rmtree(processes.directory)
    elif later:
        run_kind(kind, later)
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(prog=".ci/check maintenance", description=__doc__)
    parser.add_argument("--full", action="store_true", help="all cells, not the sample")
    parser.add_argument("--jobs", type=int, default=3, help="clusters at a time")
    parser.add_argument("names", nargs="*", help="KIND, PROCEDURE or KIND/PROCEDURE")
    arguments = parser.parse_args()

    wanted = set(arguments.names or (KINDS if arguments.full else SAMPLE))
    unknown = set(wanted)
    chosen: dict[str, list[tuple[Procedure, Cell]]] = {}
    for procedure, row in TABLE.items():
        for kind, cell in zip(KINDS, row, strict=True):
            names = {kind, procedure.__name__, f"{kind}/{procedure.__name__}"}
            if cell and names & wanted:
                chosen.setdefault(kind, []).append((procedure, cell))
                unknown -= names
    if unknown:
        parser.error(f"no cell matches {', '.join(unknown)}")
    check_manual()
    with tempfile.TemporaryDirectory() as directory:
        if "exclusive" in chosen:
            build_go_counter(Path(directory))
        with ProcessPoolExecutor(arguments.jobs, max_tasks_per_child=1) as pool:
            results = list(pool.map(run_kind, chosen, chosen.values()))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
