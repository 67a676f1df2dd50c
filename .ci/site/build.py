"""Builds the manual as a site in DIRECTORY/html. `.ci/check site` installs the tools.

mdBook reads one directory, but the manual links to files all over the repository.
This script stages them in DIRECTORY/src, and gives each linked source file a page.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
NAVIGATION = ROOT / "docs/SUMMARY.md"
INDEX = ROOT / "docs/README.md"
IMAGES = {".png", ".svg", ".jpg"}
# Code is matched first, so that `handlers[0](request)` is not taken for a link.
CODE_OR_LINK = re.compile(r"(?s:(`+).*?\1)|\]\((?P<url>[^)\s]+)\)")


def files_under(path: Path) -> list[Path]:
    """Lists the files at or below `path` that git does not ignore."""
    options = ["-z", "--cached", "--others", "--exclude-standard"]
    command = ["git", "ls-files", *options, "--", str(path)]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    return sorted(ROOT / name for name in names if (ROOT / name).is_file())


def staged_path(path: Path) -> Path:
    """Maps a path in the repository to its place among the site's sources."""
    name = path.relative_to(ROOT)
    if path == NAVIGATION:
        return Path(name.name)
    if name.name == "README.md":
        return name.with_name("index.md")
    if name.suffix == ".md" or name.suffix in IMAGES:
        return name
    return Path(f"source/{name}.md")


class Stage:
    """Writes mdBook's source directory, and collects the errors in the manual."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.linked: set[Path] = set()
        self.errors: list[str] = []

    def link(self, page: Path, target: Path) -> str:
        """Adds `target` to the site, and returns its address relative to `page`."""
        self.linked.add(target)
        return os.path.relpath(staged_path(target), staged_path(page).parent)

    def markdown(self, page: Path) -> str:
        def relink(match: re.Match[str]) -> str:
            url = urlsplit(match["url"] or "")
            if url.scheme or not url.path:
                return match[0]
            target = (page.parent / unquote(url.path)).resolve()
            if not (target.exists() and target.is_relative_to(ROOT)):
                self.errors.append(f"{page.relative_to(ROOT)}: no file {url.path}")
                return match[0]
            return f"]({url._replace(path=self.link(page, target)).geturl()})"

        return CODE_OR_LINK.sub(relink, page.read_text("utf-8"))

    def content(self, path: Path) -> bytes:
        if path.suffix in IMAGES:
            return path.read_bytes()
        if path.suffix == ".md":
            return self.markdown(path).encode()
        if path.is_dir():
            body = "\n".join(
                f"- [`{file.relative_to(path)}`]({self.link(path, file)})"
                for file in files_under(path)
            )
        else:
            code = path.read_text("utf-8").rstrip()
            fence = "```" + max(re.findall("`+", code), default="")
            body = f"{fence}{path.suffix[1:] or 'text'}\n{code}\n{fence}"
        return f"# `{path.relative_to(ROOT)}`\n\n{body}\n".encode()

    def write(self) -> None:
        navigation = self.markdown(NAVIGATION)
        listed = self.linked | {NAVIGATION}
        self.linked.update(files_under(NAVIGATION.parent))
        written = {NAVIGATION}
        while pending := self.linked - written:
            path = min(pending)
            written.add(path)
            staged = self.directory / staged_path(path)
            staged.parent.mkdir(parents=True, exist_ok=True)
            staged.write_bytes(self.content(path))

        navigation += "- [Source files]()\n"
        for path in sorted(written - listed):
            name = path.relative_to(ROOT)
            if path.suffix == ".md":
                self.errors.append(f"{name}: add this page to docs/SUMMARY.md")
            elif path.suffix not in IMAGES:
                navigation += f"  - [`{name}`]({staged_path(path)})\n"
        (self.directory / NAVIGATION.name).write_text(navigation, "utf-8")


def missing_from_index() -> list[str]:
    """Returns an error for each page that the index omits. A folder lists its pages."""
    index = Stage(ROOT)
    index.markdown(INDEX)
    listed = index.linked | {INDEX, NAVIGATION}
    return [
        f"{page.relative_to(ROOT)}: add this page to docs/README.md"
        for page in files_under(INDEX.parent)
        if page.suffix == ".md" and not listed & {page, page.parent}
    ]


def install_mermaid(book: Path) -> None:
    quiet = {**os.environ, "RUST_LOG": "warn"}
    subprocess.run(["mdbook-mermaid", "install", book], check=True, env=quiet)
    # The script redraws diagrams on a theme change, but has mdBook 0.4's button IDs.
    script = book / "mermaid-init.js"
    old_id = re.compile(r"getElementById\((\w+Theme)\)")
    new_id = r"getElementById('mdbook-theme-' + \1)"
    script.write_text(old_id.sub(new_id, script.read_text()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="must not exist yet")
    book: Path = parser.parse_args().directory
    if book.exists():
        parser.error(f"{book} already exists")
    stage = Stage(book / "src")
    stage.write()
    if errors := stage.errors + missing_from_index():
        sys.exit("\n".join(errors))
    for name in ("book.toml", "site.css"):
        shutil.copy(HERE / name, book)
    install_mermaid(book)
    sys.exit(subprocess.call(["mdbook", "build", book]))


if __name__ == "__main__":
    main()
