"""Checks that the Rust API which the previous release's manual shows still works.

Usage: manual_api.py names RELEASE | examples RELEASE SCRATCH

RELEASE is that release's source. A break is allowed if the changelog's newest upgrade
steps name the item.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LIBRARIES = [
    "agent",
    "client-lib",
    "crates/mover",
    "crates/ring",
    "crates/security",
    "crates/shard",
    "stores/kv",
    "stores/middleware",
    "stores/postgres",
    "stores/redis-cache",
    "stores/sidecar",
]
EXAMPLES = ["*/examples/**/*.rs", "stores/*/examples/**/*.rs", "examples/**/*.rs"]
FOR_CONTRIBUTORS = ("docs/internals/", "docs/decisions/", "tests/", "CHANGELOG.md")
PUBLIC_ITEM = (
    r"\bpub (?:const |async )*(?:fn|const|static|struct|enum|trait|type) (\w+)"
)


def code_words(markdown: str) -> set[str]:
    """The words of Rust blocks and of inline code."""
    blocks = re.findall(r"(?s)```rust\n(.*?)```", markdown)
    spans = re.findall(r"`([^`\n]+)`", re.sub(r"(?s)```.*?```", "", markdown))
    return set(re.findall(r"\w+", " ".join(blocks + spans)))


def excused() -> set[str]:
    changelog = (ROOT / "CHANGELOG.md").read_text()
    newest = changelog.split("\n## ")[1]
    _, _, steps = newest.partition("\n### Upgrade steps\n")
    return code_words(steps.split("\n### ")[0])


def files(tree: Path, patterns: Iterable[str]) -> list[Path]:
    found = [path for pattern in patterns for path in tree.glob(pattern)]
    if not found:
        sys.exit(f"{tree} has no {patterns}")
    return found


def public_items(tree: Path, library: str) -> set[str]:
    sources = files(tree, [f"{library}/src/**/*.rs"])
    return set(re.findall(PUBLIC_ITEM, "\n".join(map(Path.read_text, sources))))


def missing_names(release: Path) -> list[str]:
    """Covers the manual's fragments, which do not compile by themselves."""
    shown: set[str] = set()
    for page in files(release, ["*.md", "*/*.md", "stores/*/*.md", "docs/**/*.md"]):
        if not str(page.relative_to(release)).startswith(FOR_CONTRIBUTORS):
            shown |= code_words(page.read_text())
    required = shown - excused()
    return [
        f"{library} no longer exports {name}"
        for library in LIBRARIES
        for name in sorted(
            required & public_items(release, library) - public_items(ROOT, library)
        )
    ]


def compile_errors(tree: Path, scratch: Path) -> list[tuple[set[str], str]]:
    """Each error of the examples in `tree`, with the names that it quotes."""
    command = ["cargo", "check", "--workspace", "--lib", "--bins", "--examples"]
    options = [
        "--keep-going",
        "--message-format=json",
        f"--target-dir={scratch}/target",
    ]
    checked = subprocess.run(
        command + options, cwd=tree, stdout=subprocess.PIPE, text=True, check=False
    )
    messages = [json.loads(line).get("message") for line in checked.stdout.splitlines()]
    errors = [
        (code_words(message["message"]), message["rendered"])
        for message in messages
        if message and message["level"] == "error" and message["spans"]
    ]
    if checked.returncode != 0 and not errors:
        sys.exit("cargo check failed before it reached the examples")
    return errors


def broken_examples(release: Path, scratch: Path) -> list[str]:
    """Compiles today's examples, and then the release's against today's crates."""
    tree = scratch / "tree"
    shutil.rmtree(tree, ignore_errors=True)
    tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True)
    for name in filter(None, tracked.split("\0")):
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, tree / name, follow_symlinks=False)
    # Cargo compares times, and an earlier run has left the release's examples compiled.
    for example in files(tree, EXAMPLES):
        example.touch()
    broken = [text for _, text in compile_errors(tree, scratch)]
    for example in files(release, EXAMPLES):
        (copy := tree / example.relative_to(release)).parent.mkdir(
            parents=True, exist_ok=True
        )
        shutil.copyfile(example, copy)
    allowed = excused()
    errors = compile_errors(tree, scratch)
    return broken + [text for names, text in errors if not names & allowed]


def main() -> None:
    match sys.argv[1:]:
        case ["names", release]:
            breaks = missing_names(Path(release))
        case ["examples", release, scratch]:
            breaks = broken_examples(Path(release), Path(scratch))
        case _:
            sys.exit(__doc__)
    if breaks:
        advice = "undo each break, or name it in the changelog's upgrade steps"
        sys.exit("\n".join([*breaks, advice]))


if __name__ == "__main__":
    main()
