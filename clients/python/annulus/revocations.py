"""The revoked identities of a cluster, in memory and in the cache directory.

Clients share the file ``CLUSTER.revocations``: a SHA-256, and then a ``ServerList``.
"""

import contextlib
import hashlib
import logging
import os
import secrets
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .messages import MAX_MESSAGE_BYTES, SERVER_LIST

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

_CHECKSUM_BYTES = 32
# A frozen process that holds the lock must not stop the watch for more seconds.
_LOCK_TIMEOUT = 1.0
_LOCK_POLL = 0.005


def _order(revoked: dict[str, Any] | None) -> tuple[int, int]:
    return (-1, -1) if revoked is None else (revoked["history"], revoked["version"])


class Revocations:
    """The newest list that a server has sent, or that any client has saved."""

    def __init__(self, directory: str | os.PathLike[str] | None) -> None:
        self._directory = None if directory is None else Path(directory)
        self._cluster_id: str | None = None
        self._list: dict[str, Any] | None = None
        self._unsaved = self._warned = False

    def __contains__(self, identity: str) -> bool:
        """Whether ``ROLE/NAME`` is revoked."""
        return self._list is not None and identity in self._list["identities"]

    def learn(self, cluster_id: str, revoked: dict[str, Any] | None = None) -> None:
        """Adopts the newest of the known list, the cluster's saved one and ``revoked``."""
        if cluster_id != self._cluster_id:
            self._cluster_id, self._list = cluster_id, None
        saved = self._read()
        self._list = max(self._list, saved, revoked, key=_order)
        self._unsaved = _order(self._list) > _order(saved)
        self.save()

    def save(self) -> None:
        """Writes the list if the file is older. After a failure, the next call retries."""
        path = self._path()
        if path is None or not self._unsaved:
            return
        with _locked(path.with_suffix(".lock")) as is_locked_elsewhere:
            if is_locked_elsewhere:
                self._warn(f"cannot save {path}: another process holds its lock")
            else:
                self._write(path)

    def _write(self, path: Path) -> None:
        try:
            if _order(self._list) > _order(self._read()):
                cluster_id = bytes.fromhex(path.stem)
                message = {"cluster_id": cluster_id, "revocations": self._list}
                body = SERVER_LIST.encode(message)
                _replace(path, hashlib.sha256(body).digest() + body)
            self._unsaved = self._warned = False
        except OSError as error:
            self._warn(f"cannot save the revocations in {path}: {error}")
            # An empty file tells a later start that the list is lost, even on a full disk.
            with contextlib.suppress(OSError):
                path.write_bytes(b"")

    def _path(self) -> Path | None:
        if self._directory is None or not self._cluster_id:
            return None
        return self._directory / f"{self._cluster_id}.revocations"

    def _read(self) -> dict[str, Any] | None:
        path = self._path()
        if path is None:
            return None
        try:
            with path.open("rb") as file:
                checksum, body = (
                    file.read(_CHECKSUM_BYTES),
                    file.read(MAX_MESSAGE_BYTES),
                )
            if checksum != hashlib.sha256(body).digest():
                raise ValueError("the file does not match its checksum")
            saved: dict[str, Any] | None = SERVER_LIST.decode(body)["revocations"]
            return saved
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            self._warn(f"cannot read the saved revocations in {path}: {error}")
            return None

    def _warn(self, text: str) -> None:
        if not self._warned:
            self._warned = True
            # A log handler that raises must not end the watch thread.
            with contextlib.suppress(Exception):
                logging.getLogger("annulus").warning("%s", text)


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[bool]:
    """Holds the lock, or yields True if another process keeps it.

    A file system without locks must still get the list.
    """
    deadline, is_locked_elsewhere = time.monotonic() + _LOCK_TIMEOUT, False
    with contextlib.ExitStack() as cleanup:
        with contextlib.suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True)
            file = os.open(path, os.O_RDONLY | os.O_CREAT, 0o666)
            cleanup.callback(os.close, file)
            while not is_locked_elsewhere and not _try_lock(file, cleanup):
                time.sleep(_LOCK_POLL)
                is_locked_elsewhere = time.monotonic() > deadline
        yield is_locked_elsewhere


def _try_lock(file: int, cleanup: contextlib.ExitStack) -> bool:
    """Locks the file until ``cleanup`` ends, unless another process has locked it."""
    if sys.platform == "win32":
        with contextlib.suppress(PermissionError):
            # The Go client locks the same first byte.
            msvcrt.locking(file, msvcrt.LK_NBLCK, 1)
            cleanup.callback(msvcrt.locking, file, msvcrt.LK_UNLCK, 1)
            return True
    else:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Closing is not enough if the process has forked meanwhile.
            cleanup.callback(fcntl.flock, file, fcntl.LOCK_UN)
            return True
    return False


def _replace(path: Path, data: bytes) -> None:
    """Replaces the file atomically and durably."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(8)}.tmp")
    try:
        with temporary.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    if sys.platform == "win32":
        return  # Windows cannot sync a directory.
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
