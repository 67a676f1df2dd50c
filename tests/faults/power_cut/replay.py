"""Builds a directory as a power cut could have left it, from a trace of system calls.

Only syncs make changes durable. A file's sync covers its earlier writes but not its
name; a directory's sync covers its earlier changes of names. Of the unsynced rest, each
directory keeps a random prefix. Each file keeps nothing, a prefix that ends at a sector
boundary, or a random subset of pages.

Prints the length that the trace had at the cut. `recording.rs` has the strace options.
"""

import argparse
import os
import random
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

SECTOR = 512
PAGE = 4096
UNFINISHED = " <unfinished ...>"
RESULT = re.compile(r"\) += (0x[0-9a-f]+|\d+)")
SYNCS = ("fsync", "fdatasync")


@dataclass
class Write:
    """Writes `data` at `offset`, or sets the file's length to `offset`."""

    event: int
    offset: int
    data: bytes | None = None


@dataclass
class Naming:
    """An atomic change of a directory's entries. `None` removes an entry."""

    event: int
    entries: dict[str, Inode | None]


@dataclass
class Inode:
    is_dir: bool
    origin: Path | None = None
    size: int = 0
    entries: dict[str, Inode | None] = field(default_factory=dict)
    writes: list[Write] = field(default_factory=list)
    namings: list[Naming] = field(default_factory=list)
    # The events at which each sync began and ended.
    syncs: list[tuple[int, int]] = field(default_factory=list)

    def durable_before(self, cut: int) -> int:
        return max((began for began, ended in self.syncs if ended < cut), default=0)


@dataclass
class OpenFile:
    inode: Inode
    appends: bool
    offset: int = 0


def load(path: Path) -> Inode:
    if not path.is_dir():
        return Inode(False, path, path.stat().st_size)
    entries: dict[str, Inode | None] = {
        child.name: load(child) for child in sorted(path.iterdir())
    }
    return Inode(True, entries=entries, namings=[Naming(-1, dict(entries))])


def unhex(text: str) -> bytes:
    return bytes.fromhex(text.replace("\\x", ""))


def strings(args: str) -> list[bytes]:
    if '"...' in args:
        raise SystemExit("strace cut a string short; raise its -s option")
    return [unhex(text) for text in args.split('"')[1::2]]


def paths(args: str) -> list[Path]:
    """The path arguments, each resolved against the directory argument before it."""
    found = re.findall(r'(?:<([^>]*)>, )?"([^"]*)"', args)
    return [Path(unhex(at).decode(), unhex(name).decode()) for at, name in found]


class History:
    """The changes to a directory tree. An event is the number of a line of the trace."""

    def __init__(self, root: Path, before: Path) -> None:
        self.root = root
        self.top = load(before)
        self.files: dict[int, OpenFile] = {}
        self.event = 0
        self.line_ends: list[int] = []
        # A cut at an event keeps the events before it.
        self.cuts: dict[str, list[int]] = {"sync": [], "name": [], "commit": []}

    def read(self, trace: Path) -> None:
        unfinished: dict[str, tuple[int, str]] = {}
        length = 0
        with trace.open() as lines:
            for self.event, line in enumerate(lines):
                length += len(line)
                self.line_ends.append(length - 1)
                thread, text = line.rstrip().split(maxsplit=1)
                began = self.event
                if text.endswith(UNFINISHED):
                    unfinished[thread] = (began, text.removesuffix(UNFINISHED))
                    continue
                if text.startswith("<... "):
                    began, start = unfinished.pop(thread)
                    text = start + text.partition(" resumed>")[2]
                result = RESULT.match(text, max(text.rfind(") "), 0))
                if result:
                    name, _, args = text[: result.start()].partition("(")
                    self.apply(name, args, int(result[1], 0), began)
        self.line_ends.append(length)

    def find(self, path: Path) -> Inode | None:
        if not path.is_relative_to(self.root):
            return None
        inode: Inode | None = self.top
        for name in path.relative_to(self.root).parts:
            inode = inode.entries.get(name) if inode else None
        return inode

    def name(self, parent: Path, entries: dict[str, Inode | None]) -> None:
        if directory := self.find(parent):
            directory.entries.update(entries)
            directory.namings.append(Naming(self.event, entries))
            self.cuts["name"].append(self.event + 1)

    def resize(self, inode: Inode, size: int) -> None:
        inode.size = size
        inode.writes.append(Write(self.event, size))

    def write(self, inode: Inode, offset: int, data: bytes) -> None:
        inode.size = max(inode.size, offset + len(data))
        inode.writes.append(Write(self.event, offset, data))

    def apply(self, call: str, args: str, result: int, began: int) -> None:
        if call in ("open", "openat"):
            self.open(paths(args)[0], args, result)
        elif call.startswith("mkdir"):
            [path] = paths(args)
            self.name(path.parent, {path.name: Inode(True)})
        elif call.startswith(("unlink", "rmdir")):
            [path] = paths(args)
            self.name(path.parent, {path.name: None})
        elif call.startswith("rename"):
            self.rename(*paths(args))
        elif call.startswith("link"):
            source, target = paths(args)
            self.name(target.parent, {target.name: self.find(source)})
        elif call in ("read", "readv"):
            if file := self.files.get(int(args.partition(",")[0], 0)):
                file.offset += result
        elif descriptor := re.match(r"(\d+)<((?:\\x..)*)", args):
            # The number alone may belong to a file that has been closed since.
            path = Path(unhex(descriptor[2]).decode())
            if path.is_relative_to(self.root):
                self.use(self.files[int(descriptor[1])], call, args, result, began)

    def open(self, path: Path, flags: str, descriptor: int) -> None:
        if "O_CREAT" in flags and not self.find(path):
            self.name(path.parent, {path.name: Inode(False)})
        if inode := self.find(path):
            if "O_TRUNC" in flags:
                self.resize(inode, 0)
            self.files[descriptor] = OpenFile(inode, "O_APPEND" in flags)

    def rename(self, source: Path, target: Path) -> None:
        inode = self.find(source)
        if source.parent == target.parent:
            self.name(target.parent, {source.name: None, target.name: inode})
        else:
            self.name(target.parent, {target.name: inode})
            self.name(source.parent, {source.name: None})
        if target == self.root / "kv.redb":
            self.cuts["commit"] = [self.event + 1]

    def use(
        self, file: OpenFile, call: str, args: str, result: int, began: int
    ) -> None:
        inode = file.inode
        if call in SYNCS:
            inode.syncs.append((began, self.event))
            self.cuts["sync"].append(self.event)
        elif call in ("write", "writev"):
            offset = inode.size if file.appends else file.offset
            self.write(inode, offset, b"".join(strings(args))[:result])
            file.offset = offset + result
        elif call in ("pwrite64", "pwritev"):
            offset = int(args.rpartition(" ")[2])
            self.write(inode, offset, b"".join(strings(args))[:result])
        elif call == "lseek":
            file.offset = result
        elif call == "ftruncate":
            self.resize(inode, int(args.rpartition(" ")[2]))
        elif call == "fallocate":
            _, mode, start, length = args.split(", ")
            if mode != "0":
                raise SystemExit(f"fallocate mode {mode} is not modeled")
            self.resize(inode, max(inode.size, int(start) + int(length)))
        elif call.startswith("dup") or "F_DUPFD" in args:
            self.files[result] = file

    def choose(self, kind: str, fraction: float) -> int:
        if kind == "end":
            return len(self.line_ends) - 1
        cuts = self.cuts[kind]
        if not cuts:
            raise SystemExit(f"the trace has no {kind}")
        return cuts[int(fraction * len(cuts))]


def pages(write: Write) -> Iterator[Write]:
    if write.data is None:
        yield write
        return
    for start in range(-(write.offset % PAGE), len(write.data), PAGE):
        first = max(start, 0)
        yield Write(write.event, write.offset + first, write.data[first : start + PAGE])


def surviving(unsynced: list[Write], rng: random.Random) -> list[Write]:
    pieces = [piece for write in unsynced for piece in pages(write)]
    fate = rng.choice(["lost", "torn", "reordered"])
    if not pieces or fate == "lost":
        return []
    if fate == "reordered":
        numbers = sorted({piece.offset // PAGE for piece in pieces})
        kept = {number for number in numbers if rng.random() < 0.75}
        return [piece for piece in pieces if piece.offset // PAGE in kept]
    *whole, last = pieces[: rng.randint(1, len(pieces))]
    if last.data is not None:
        length = rng.randint(1, PAGE // SECTOR) * SECTOR - last.offset % SECTOR
        last = Write(last.event, last.offset, last.data[:length])
    return [*whole, last]


def build(inode: Inode, path: Path, cut: int, rng: random.Random | None) -> None:
    """Creates `path`. Without `rng`, nothing is lost."""
    durable = inode.durable_before(cut)
    if inode.is_dir:
        path.mkdir()
        namings = [naming for naming in inode.namings if naming.event < cut]
        if rng:
            synced = sum(naming.event < durable for naming in namings)
            del namings[rng.randint(synced, len(namings)) :]
        entries = {
            name: child for naming in namings for name, child in naming.entries.items()
        }
        for name, child in entries.items():
            if child:
                build(child, path / name, cut, rng)
        return
    writes = [write for write in inode.writes if write.event < durable]
    unsynced = [write for write in inode.writes if durable <= write.event < cut]
    writes += surviving(unsynced, rng) if rng else unsynced
    with path.open("wb", buffering=0) as file:
        if inode.origin:
            data = inode.origin.read_bytes()
            # Keep a journal sparse.
            file.write(data.rstrip(b"\0"))
            file.truncate(len(data))
        for write in writes:
            if write.data is None:
                file.truncate(write.offset)
            else:
                os.pwrite(file.fileno(), write.data, write.offset)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trace", type=Path)
    parser.add_argument("root", type=Path, help="the directory in the trace")
    parser.add_argument("before", type=Path, help="its copy from before the trace")
    parser.add_argument("out", type=Path, help="the directory to create")
    parser.add_argument("cut", choices=["sync", "name", "commit", "end", "none"])
    parser.add_argument(
        "fraction", type=float, help="which such cut, from 0 to below 1"
    )
    parser.add_argument("seed", type=int)
    args = parser.parse_args()
    history = History(args.root, args.before)
    history.read(args.trace)
    is_lossless = args.cut == "none"
    cut = history.choose("end" if is_lossless else args.cut, args.fraction)
    build(history.top, args.out, cut, None if is_lossless else random.Random(args.seed))
    print(history.line_ends[cut])


if __name__ == "__main__":
    main()
