"""Processes that share the file of revocations."""

import fcntl
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from annulus import revocations
from annulus.revocations import Revocations

CLUSTER = "07" * 16


def learn(directory: Path, version: int) -> Revocations:
    client = Revocations(directory)
    revoked = {"identities": [f"relay/r{version}"], "history": 0, "version": version}
    client.learn(CLUSTER, revoked)
    return client


class RevocationsTest(unittest.TestCase):
    def test_a_list_is_saved_only_under_the_lock_and_never_over_a_newer_one(
        self,
    ) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        directory = Path(folder.name)
        with (directory / f"{CLUSTER}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            with mock.patch.object(revocations, "_LOCK_TIMEOUT", 0), self.assertLogs():
                clients = [learn(directory, version) for version in [3, 2]]
            self.assertFalse((directory / f"{CLUSTER}.revocations").exists())
        for client in clients:
            client.save()
        self.assertIn("relay/r3", learn(directory, 1))

    def test_windows_saves_a_list_only_under_its_lock(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        directory, msvcrt = Path(folder.name), mock.Mock()
        windows = {"sys": mock.Mock(platform="win32"), "msvcrt": msvcrt}
        with mock.patch.dict(vars(revocations), windows, _LOCK_TIMEOUT=0):
            msvcrt.locking.side_effect = PermissionError
            with self.assertLogs():
                client = learn(directory, 3)
            self.assertFalse((directory / f"{CLUSTER}.revocations").exists())
            msvcrt.locking.side_effect = None
            client.save()
        msvcrt.locking.assert_called_with(mock.ANY, msvcrt.LK_UNLCK, 1)
        self.assertIn("relay/r3", learn(directory, 1))
