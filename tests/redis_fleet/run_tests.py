"""Runs the tests in this directory, one at a time."""

import argparse
import sys
import unittest
from collections.abc import Iterator
from pathlib import Path


def flatten(suite: unittest.TestSuite) -> Iterator[unittest.TestCase]:
    for test in suite:
        if isinstance(test, unittest.TestSuite):
            yield from flatten(test)
        else:
            yield test


def main() -> int:
    parser = argparse.ArgumentParser(prog=".ci/check redis", description=__doc__)
    parser.add_argument("--skip", action="append", default=[], help="a full test name")
    parser.add_argument("test", nargs="?", default="", help="part of a test's name")
    arguments = parser.parse_args()

    found = flatten(unittest.defaultTestLoader.discover(str(Path(__file__).parent)))
    chosen = [
        test
        for test in found
        if arguments.test in test.id() and test.id() not in arguments.skip
    ]
    if not chosen:
        parser.error("no test matches")
    result = unittest.TextTestRunner(verbosity=2).run(unittest.TestSuite(chosen))
    return 0 if result.wasSuccessful() else 1


if __name__ == "__main__":
    sys.exit(main())
