"""A process that repeats the rounds of some programs, and fails at the first wrong result."""

import os
import subprocess
from collections import Counter
from collections.abc import Sequence


class Runner:
    def __init__(
        self, command: Sequence[str], url: str, programs: Sequence[str]
    ) -> None:
        self.programs = programs
        self._process = subprocess.Popen(
            [*command, url, *programs], stdout=subprocess.PIPE
        )
        assert self._process.stdout
        self._pipe = self._process.stdout
        os.set_blocking(self._pipe.fileno(), False)
        self._output = b""

    def rounds(self) -> Counter[str]:
        """Counts each program's finished rounds."""
        if self._process.poll() is not None:
            raise AssertionError(f"one of {self.programs} failed: see its error above")
        self._output += self._pipe.read() or b""
        return Counter(self._output.decode().split("\n")[:-1])

    def close(self) -> None:
        with self._process:
            self._process.kill()
