"""`annulus mover check` fails broken variants of the example. The guide's test runs the intact one."""

import json
import shutil
from pathlib import Path

import pytest
from harness.external_ring import EXAMPLE, RingCase
from harness.paths import BINARY

# The case, part of its error, and the edit that breaks the example.
FLAWS = [
    ("late", "higher token", "if token and token < highest:", "if False:"),
    ("wrong-identity", "another cluster", "if found != expected:", "if False:"),
    ("wrong-map", "delete", 'for group in self.task["groups"]:', "for group in []:"),
    ("move", "at most", "absent, erase=True", "absent"),
    ("move", "sealed", 'raise Refused("sealed")', "return"),
    ("repeated", "activate", '"staged serving"', '"staged"'),
    ("unreachable", "activate", "suppress(OSError)", "suppress()"),
    ("return-during-grace", "copy", "NOT_SERVING, stage", '"absent staged", stage'),
    ("recovery", "retained", 'in ("serving", "fenced")', '== "serving"'),
    ("late", "not as text", "token < highest", "str(token) < str(highest)"),
    ("late", "64-bit", '["generation"],', '["generation"] % 2**32,'),
    ("late", "slot 1 had", "in records.values()),", "in [*records.values()][:1]),"),
    ("late", "one token", "in records.values()),", "in map(self._record, range(4))),"),
    ("wrong-identity", "A copy must", 'unnamed="adopt_if_empty"', 'unnamed="allow"'),
]


class CheckTest(RingCase):
    def check(self, source: Path, code: int, *flags: str) -> str:
        scratch = ",".join(store.address for store in list(self.stores.values())[-2:])
        command = [BINARY, "mover", "check", "--exec", f"{source}/mover.py"]
        return self.execute([*command, "--scratch", scratch, *flags], code)

    def test_a_store_without_its_token_identity_or_map_check_fails(self) -> None:
        self.assert_caught(FLAWS[:3])

    @pytest.mark.long
    def test_each_other_flaw_fails_its_case(self) -> None:
        self.assert_caught(FLAWS[3:])

    def assert_caught(self, flaws: list[tuple[str, str, str, str]]) -> None:
        for at, (case, error, old, new) in enumerate(flaws):
            with self.subTest(old):
                source = shutil.copytree(EXAMPLE, self.directory / f"flaw-{at}")
                [file] = [it for it in source.glob("*.py") if old in it.read_text()]
                file.write_text(file.read_text().replace(old, new))
                for name in "ab":
                    self.start_store(f"{name}{at}", source)
                probe = f"--probe={source}/check_probe.py"
                report = self.check(source, 1, probe, "--only", case, "-o", "json")
                self.assertIn(error, json.loads(report)["cases"][0]["error"])

    def test_a_store_is_refused_while_it_has_data_and_can_then_be_reused(self) -> None:
        for name in "ab":
            self.start_store(name)
        self.sql("b", "INSERT INTO items VALUES (0, 'key', 'value', 1)")
        self.assertIn("has rows of slot 0", self.check(EXAMPLE, 3))
        probe = f"--probe={EXAMPLE}/check_probe.py"
        self.assertIn("holds data", self.check(EXAMPLE, 3, probe))
        self.assertEqual(self.stored_slots("b"), {0})
        self.sql("b", "DELETE FROM items")
        for _ in range(2):
            output = self.check(EXAMPLE, 0, "--only=return-during-grace")
            self.assertIn("there is no probe", output)
