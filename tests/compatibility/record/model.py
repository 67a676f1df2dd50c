"""Builds and runs the release's membership tests as a source of log entries."""

import json
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

AFTER_ENTRY = "fn after_entry(world: &mut World, entry: &Entry, effect: &Effect) {"
CAPTURE = AFTER_ENTRY + "crate::export::capture(entry, &effect.outcome);"
APPLY = "let effect = apply_to(&mut self.state, &entry);"
PRINT = """
if std::env::var_os("PRINT_ENTRIES").is_some() {
    eprintln!("{}", serde_json::to_string(&entry).unwrap());
}
"""
# A restore replaces the state without a log entry, so episodes lose their backups.
DROP_BACKUP = "world.backup = None;"
REPLACE = "self.state = state;"
EXCLUSIVE_REPLACE = "world.prepare(|state| state.clone_from(&restored));"
STOP = "crate::export::stop();"
EXCLUSIVE_PLAY = """
pub fn play_one(episode: u64, balances: bool) {
    let mut world = World::new(1, episode);
    if balances && !balance::start(&mut world) {
        return;
    }
    let disturb = if balances { balance::disturb } else { moves::disturb };
    for _ in 0..EPISODE_STEPS {
        disturb(&mut world);
        forgeries::all_are_rejected(&mut world);
        world.round();
    }
}
"""
# The release's model runs the balancer from the first number on. `model_export.rs`
# maps the other two to the model of exclusive rings.
BALANCED = 2_000_000_000
EXCLUSIVE = 3_000_000_000
EXCLUSIVE_BALANCED = 4_000_000_000
# Parts of the names of tests whose logs are too long for a fixture.
TOO_LARGE = ["among_120_members", "disturbed_rounds", "allowed_restarts"]


@dataclass(frozen=True)
class Decision:
    """A log entry, its exact serialized form and its outcome."""

    text: str
    entry: dict[str, Any]
    outcome: dict[str, Any]


class Model:
    """The model and lifecycle tests, with export hooks. Reuses a build in `directory`."""

    def __init__(self, source: Path, directory: Path) -> None:
        self.directory = directory
        self.executable = directory / "model-export"
        if not self.executable.exists():
            self._patch(source)
            self._build()

    def play(self, episode: int) -> list[Decision]:
        """Returns the entries of one episode with seed 1."""
        return _parse(self._run("play", EPISODE=str(episode)))

    def clusters(
        self, suite: str, tests: str, **environment: str
    ) -> list[list[dict[str, Any]]]:
        """Returns the entries of each cluster that the matching tests of a suite create."""
        options = [tests, "--include-ignored", "--test-threads=1", "--nocapture"]
        options += [f"--skip={test}" for test in TOO_LARGE]
        result = subprocess.run(
            [self.directory / f"{suite}-export", *options],
            env=os.environ | environment | {"PRINT_ENTRIES": "1"},
            capture_output=True,
            check=True,
            timeout=300,
        )
        logs: list[list[dict[str, Any]]] = []
        for entry in map(json.loads, result.stderr.splitlines()):
            if "Init" in entry["command"]:
                logs.append([])
            logs[-1].append(entry)
        if not logs:
            raise RuntimeError(f"the release has no {suite} test {tests}")
        return logs

    def replay(self, entries: list[dict[str, Any]]) -> list[Decision]:
        """Applies entries to an empty state and serializes them as the release does."""
        self._write_input(entries)
        return _parse(self._run("replay"))

    def adoption(self, entries: list[dict[str, Any]], ring: str) -> list[Any]:
        """Returns the ring commands that end a recovery that `entries` began."""
        self._write_input(entries)
        return list(json.loads(self._run("adopt", RING=ring)))

    def state_hash(self, state: dict[str, Any]) -> str:
        """Returns the hash by which the release's servers compare their states."""
        self._write_input([state])
        return bytes(json.loads(self._run("hash_state"))).hex()

    def variants(self) -> dict[str, list[str]]:
        """Returns the variant names of the command enums and of `Rejection`."""
        return dict(json.loads(self._run("list_variants")))

    def _patch(self, source: Path) -> None:
        ignore = shutil.ignore_patterns("target", ".git", "node_modules")
        shutil.copytree(source, self.directory, ignore=ignore, dirs_exist_ok=True)
        add_export(self.directory)

    def _write_input(self, entries: list[dict[str, Any]]) -> None:
        (self.directory / "input").write_text("\n".join(map(json.dumps, entries)))

    def _build(self) -> None:
        command = ["cargo", "test", "-j1", "--no-run", "--locked"]
        command += ["--workspace", "--test=model", "--test=lifecycle"]
        command += ["--message-format=json-render-diagnostics"]
        output = subprocess.check_output(command, cwd=self.directory, timeout=900)
        for built in map(json.loads, output.splitlines()):
            if built.get("executable"):
                name = f"{built['target']['name']}-export"
                shutil.copy(built["executable"], self.directory / name)

    def _run(self, test: str, **environment: str) -> str:
        subprocess.run(
            [self.executable, "--exact", f"export::{test}", "--nocapture"],
            cwd=self.directory,
            env=os.environ | environment,
            stdout=subprocess.DEVNULL,
            check=True,
            timeout=120,
        )
        return (self.directory / "output").read_text()


def add_export(source: Path) -> None:
    """Adds `model_export.rs` and the hooks to the membership tests in `source`."""
    tests = source / "crates/membership/tests/model"
    shutil.copy(Path(__file__).with_name("model_export.rs"), tests / "export.rs")
    for file, end in ("main.rs", "mod export;\n"), ("exclusive/mod.rs", EXCLUSIVE_PLAY):
        (tests / file).write_text((tests / file).read_text() + end)
    for file, old, new in (
        ("suite.rs", AFTER_ENTRY, CAPTURE + DROP_BACKUP),
        ("suite.rs", REPLACE, REPLACE + STOP),
        ("exclusive/suite.rs", AFTER_ENTRY, CAPTURE),
        ("exclusive/recovery.rs", EXCLUSIVE_REPLACE, EXCLUSIVE_REPLACE + STOP),
        ("../world/mod.rs", APPLY, APPLY + PRINT),
    ):
        text = (tests / file).read_text()
        if old not in text:
            raise RuntimeError(f"{file} lacks `{old}`; adapt the hook to this release")
        (tests / file).write_text(text.replace(old, new))


def _parse(output: str) -> list[Decision]:
    rows = (line.split("\t") for line in output.splitlines())
    return [Decision(text, json.loads(text), json.loads(out)) for text, out in rows]
