"""Compares the output that the manual shows with what a command printed."""

import re
import time
from collections.abc import Callable, Sequence

from harness.paths import ROOT

DOCS = ROOT / "docs"
# Changed wording fails only after this many seconds, so it is below `fleet.TIMEOUT`.
OUTPUT_TIMEOUT = 40
# The unit of a size or a time depends on the value. The 1 in `n1` is no number.
NUMBER = r"\b\d+(?:[,.]\d+)*(?: (?:B|KiB|MiB|ms|s)\b)?"
# The languages of blocks that the reader types or saves. Any other block is output.
INPUT = {
    "sh",
    "toml",
    "csv",
    "ini",
    "sql",
    "yaml",
    "json",
    "python",
    "redis",
    "dockerfile",
}

Mask = Callable[[str], str]


def output_blocks(page: str) -> dict[tuple[str, int], list[str]]:
    """A page's output blocks, by heading and position under that heading."""
    text = (DOCS / f"{page}.md").read_text()
    blocks: dict[tuple[str, int], list[str]] = {}
    heading = ""
    for title, kind, block in re.findall(r"(?m)^#+ (.*)|```(.*)\n((?s:.*?))```", text):
        if title:
            heading = title
        elif kind not in INPUT:
            position = sum(earlier == heading for earlier, _ in blocks)
            lines = map(str.strip, block.splitlines())
            blocks[heading, position] = list(filter(None, lines))
    return blocks


def shown_under(page: str, heading: str, position: int = 0) -> list[str]:
    """Pass literals: test_operations.py reads the calls to find untested blocks."""
    return output_blocks(page)[heading, position]


def wording(line: str) -> str:
    """Removes what varies between runs: numbers, and the widths of columns."""
    return " ".join(re.sub(NUMBER, "#", line).split())


def first_missing(
    lines: Sequence[str], output: str, mask: Mask = wording
) -> str | None:
    """The lines must be in order. `...` matches anything, and `$` starts a command."""
    rest = map(mask, output.splitlines())
    for line in lines:
        if line != "..." and not line.startswith("$ "):
            pattern = ".*".join(map(re.escape, mask(line).split("...")))
            if not any(re.fullmatch(pattern, it) for it in rest):
                return line
    return None


def assert_output(lines: Sequence[str], output: str, mask: Mask = wording) -> None:
    missing = first_missing(lines, output, mask)
    assert missing is None, f"{missing!r} is missing from:\n{output}"


def wait_for_output(
    lines: Sequence[str], read: Callable[[], str], mask: Mask = wording
) -> None:
    """Calls `read` until its result has the lines."""
    deadline = time.monotonic() + OUTPUT_TIMEOUT
    while first_missing(lines, output := read(), mask) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert_output(lines, output, mask)
