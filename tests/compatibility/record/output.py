"""Writes fixture files without owner names, timestamps or absolute paths."""

import gzip
import io
import json
import tarfile
from pathlib import Path


def write_gzip(path: Path, content: bytes) -> None:
    path.write_bytes(gzip.compress(content, mtime=0))


def write_json(path: Path, value: object) -> None:
    path.write_text(json.dumps(value, indent=1) + "\n")


def write_archive(path: Path, directory: Path) -> None:
    """Archives the subdirectories of `directory`, which leaves out process logs."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for child in sorted(directory.iterdir()):
            if child.is_dir():
                tar.add(child, child.name, filter=_anonymize)
    write_gzip(path, content.getvalue())


def _anonymize(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member
