"""Checks the links and results of all Markdown files, and copies the pages of the book into the directory that is its argument.

The copies keep their paths in the repository. So a link such as `../benches/README.md` works in both places.
The book's summary also gets the decisions, from their index.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from urllib.parse import unquote

SUMMARY = Path("docs/SUMMARY.md")
DECISION_INDEX = Path("docs/decisions/README.md")
CODE_BLOCK = re.compile(r"^ *(`{3,}).*?^ *\1", re.MULTILINE | re.DOTALL)
CODE_SPAN = re.compile(r"`[^`]*`")
# `[text](target)`, and the definition `[label]: target`.
LINK = re.compile(r"\]\(([^)\s]+)[^)]*\)|^\[[^\]^]+\]: +(\S+)", re.MULTILINE)
# `- [title](page)`, alone on its line.
INDEX_ENTRY = re.compile(r"^- \[.*\]\(([^)\s]+)\)$", re.MULTILINE)
# What `benches/run --write` fills in.
RESULTS = re.compile(r"<!-- begin (\w+) -->(.*?)<!-- end \1 -->", re.DOTALL)


@dataclass(frozen=True)
class Link:
    source: Path
    line: int
    target: Path
    anchor: str


def blanked(pattern: re.Pattern[str], text: str) -> str:
    """Removes all matches, but keeps the numbers of the lines."""
    return pattern.sub(lambda match: "\n" * match[0].count("\n"), text)


def prose(file: Path) -> str:
    return blanked(CODE_BLOCK, file.read_text(encoding="utf-8"))


def resolved(source: Path, path: str) -> Path:
    return Path(os.path.normpath(source.parent / unquote(path))) if path else source


def relative_links(file: Path) -> Iterator[Link]:
    text = blanked(CODE_SPAN, prose(file))
    for match in LINK.finditer(text):
        path, _, anchor = (match[1] or match[2]).partition("#")
        if not re.match(r"[a-z]+:", path):
            yield Link(file, text.count("\n", 0, match.start()) + 1, resolved(file, path), anchor)


@cache
def anchors(file: Path) -> set[str]:
    """The names that both mdBook and GitHub give to the headings."""
    found: set[str] = set()
    for heading in re.findall(r"^#{1,6} +(.*?) *$", prose(file), re.MULTILINE):
        name = re.sub(r"\]\([^)]*\)|[^\w -]", "", heading).lower().replace(" ", "-")
        anchor, number = name, 0
        while anchor in found:
            number += 1
            anchor = f"{name}-{number}"
        found.add(anchor)
    return found


def defect(link: Link, files: set[Path], pages: set[Path]) -> str | None:
    is_markdown = link.target.suffix == ".md"
    if link.target not in files:
        return "is a directory: link a file in it" if link.target.is_dir() else "is no file of the repository"
    if is_markdown and link.anchor and link.anchor not in anchors(link.target):
        return f"has no heading #{link.anchor}"
    if is_markdown and link.source in pages and link.target not in pages:
        return f"is not in {SUMMARY}, so this link would be broken in the book"
    return None


def repository_files() -> set[Path]:
    listing = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
    return {path for name in listing.split(b"\0") if (path := Path(os.fsdecode(name))).is_file()}


def book_summary() -> str:
    """The summary with paths from the repository's root, and with the decisions nested below the entry of their index."""

    def rooted(source: Path, text: str) -> str:
        return LINK.sub(lambda match: f"]({resolved(source, match[1])})", text)

    decisions = [rooted(DECISION_INDEX, entry[0]) for entry in INDEX_ENTRY.finditer(prose(DECISION_INDEX))]
    lines = []
    for line in rooted(SUMMARY, SUMMARY.read_text(encoding="utf-8")).splitlines():
        lines.append(line)
        if line.endswith(f"]({DECISION_INDEX})"):
            indent = line[: line.index("-")]
            lines += [f"{indent}  {entry}" for entry in decisions]
    return "\n".join(lines) + "\n"


def copy_book(files: set[Path], directory: Path) -> None:
    for file in files:
        (directory / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, directory / file)
    # mdBook reads the summary at the top of its sources.
    (directory / SUMMARY.name).write_text(book_summary(), encoding="utf-8")


def main() -> None:
    files = repository_files()
    documents = sorted(file for file in files if file.suffix == ".md")
    links = [link for document in documents for link in relative_links(document)]
    decisions = {resolved(DECISION_INDEX, page) for page in INDEX_ENTRY.findall(prose(DECISION_INDEX))}
    pages = {link.target for link in links if link.source == SUMMARY} | decisions

    errors = [f"{link.source}:{link.line}: {link.target} {why}" for link in links if (why := defect(link, files, pages))]
    for document in documents:
        for name, text in RESULTS.findall(prose(document)):
            if not re.search(r"\d", text) or "This section failed" in text:
                errors.append(f"{document} has no results of `{name}`: run `benches/run --write {name}`")
        if SUMMARY.parent in document.parents and document not in pages:
            is_decision = document.parent == DECISION_INDEX.parent and document != DECISION_INDEX
            errors.append(f"{document} is missing from {DECISION_INDEX if is_decision else SUMMARY}")
    if errors:
        sys.exit("\n".join(errors))
    # Pages may link to other files, such as source code.
    copy_book(pages | {link.target for link in links if link.source in pages}, Path(sys.argv[1]))


if __name__ == "__main__":
    main()
