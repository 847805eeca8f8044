"""public_items.py [--write]: compares the public Rust items with the lists in ../public, or writes these lists.

It reads the pages of `cargo doc --workspace --no-deps`, which leave out `#[doc(hidden)]` items. A list has the modules and
items of one crate, with their fields, variants, methods and constants. It has no signatures and no implementations of traits.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
LISTS = ROOT / "tests/compatibility/public"
UPDATE = "cargo doc --workspace --no-deps && python3 tests/compatibility/scripts/public_items.py --write"

# torchfs-core re-exports the modules of this crate. Their items are listed only here.
SHARED_CRATE = "torchfs_protocol"

CHILD = re.compile(r'<dt[^>]*><a class="(\w+)" href="(\w+)(?:/index|\.(\w+))\.html"')
REEXPORT = re.compile(r'id="reexport\.(\w+)"')
MEMBER = re.compile(r'id="(variant|structfield|method|tymethod|associated\w+)\.(\w+(?:\.field\.\w+)?)(?:-\d+)?"')
# The sections from here on show members of other types and of traits.
FOREIGN_SECTION = re.compile(r'<h2 id="(?:deref-methods|(?:trait|synthetic|blanket)-implementations|foreign-impls|implementors)')


def items(directory: Path, prefix: str = "") -> Iterator[str]:
    """The lines for a module. It follows links, because a directory may have pages of an earlier build."""
    index = (directory / "index.html").read_text(encoding="utf-8")
    children = CHILD.findall(index)
    # rustdoc also lists some items as re-exports that have their page in this module.
    with_page = {name for _, _, name in children}
    yield from (f"{prefix}{name} use" for name in REEXPORT.findall(index) if name not in with_page)
    for kind, first, name in children:
        yield f"{prefix}{name or first} {kind}"
        if not name:
            yield from items(directory / first, f"{prefix}{first}::")
            continue
        page = FOREIGN_SECTION.split((directory / f"{first}.{name}.html").read_text(encoding="utf-8"))[0]
        for member_kind, member in MEMBER.findall(page):
            variant, _, field = member.partition(".field.")
            yield f"{prefix}{name}::{variant}::{field} structfield" if field else f"{prefix}{name}::{member} {member_kind}"


def lists(docs: Path) -> dict[Path, set[str]]:
    """The lines of each list."""
    crates = [library.parents[1].name.replace("-", "_") for library in ROOT.glob("torchfs-*/src/lib.rs")]
    found = {crate: set(items(docs / crate)) for crate in crates}
    for crate, lines in found.items():
        if not lines:
            sys.exit(f"found no items in {docs / crate}: has the HTML of rustdoc changed?")
    found["torchfs_core"] -= {line for line in found[SHARED_CRATE] if "::" in line}
    return {LISTS / f"{crate}.txt": lines for crate, lines in found.items()}


def main() -> None:
    if sys.argv[1:] not in ([], ["--write"]):
        sys.exit(__doc__)
    try:
        found = lists(ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "doc")
    except FileNotFoundError as error:
        sys.exit(f"{error.filename} is missing: run 'cargo doc --workspace --no-deps' first")
    changes = []
    for path in sorted({*found, *LISTS.glob("*.txt")}):
        lines = found.get(path, set())
        listed = set(path.read_text(encoding="utf-8").splitlines()) if path.exists() else set()
        changes += [f"{'+' if line in lines else '-'} {path.stem}::{line}" for line in sorted(lines ^ listed)]
        if sys.argv[1:] and lines:
            path.write_text("".join(f"{line}\n" for line in sorted(lines)), encoding="utf-8")
        elif sys.argv[1:]:
            path.unlink()
    if changes and not sys.argv[1:]:
        print("\n".join(changes))
        sys.exit(
            f"The public items differ from {LISTS.relative_to(ROOT)}. Each one is promised for all later releases.\n"
            "Make an item that programs do not need pub(crate) or #[doc(hidden)]. For the others, run and commit:\n"
            f"    {UPDATE}"
        )


if __name__ == "__main__":
    main()
