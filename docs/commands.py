#!/usr/bin/env python3
"""Prints the reference of commands from the `--help` of a program.

Usage: docs/commands.py target/debug/torchfs > docs/reference/commands.md
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator

HEAD = """# Commands

<!-- Written by docs/commands.py. Change the help texts in torchfs-cli/src/args. -->

This page has the `--help` of each command. The options of `torchfs` itself also apply to its commands, and are listed only once.
"""
# Shorter options are repeated, and so are the everyday ones, which have a letter.
REPEATED_CHARACTERS_MAX = 50
# An option, with the indented or empty lines that describe it.
OPTION = re.compile(r"^(?:  -\w, |      )(--[\w-]+).*\n(?: {10}.*\n|\n(?= ))*", re.MULTILINE)


def help_text(command: list[str]) -> str:
    # Without the environment, the text has neither the width of a terminal nor the values of variables.
    text = subprocess.check_output([*command, "--help"], env={}, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT, text=True)
    return re.sub(r" +$", "", text, flags=re.MULTILINE)


def described(option: re.Match[str]) -> str:
    """The same for an option wherever its lines are broken."""
    return "--help" if option[1] == "--help" else " ".join(option[0].split())


def sections(program: str, words: list[str], listed_at: dict[str, str]) -> Iterator[str]:
    """`listed_at` has the first command of each option that the page does not repeat."""
    title, text = " ".join(["torchfs", *words]), help_text([program, *words])
    shared: dict[str, list[str]] = {}

    def unless_listed(option: re.Match[str]) -> str:
        description = described(option)
        if description in listed_at:
            shared.setdefault(listed_at[description], []).append(f"`{option[1]}`")
            return ""
        if not words or (description.startswith("--") and len(description) > REPEATED_CHARACTERS_MAX):
            listed_at[description] = title
        return option[0]

    own = OPTION.sub(unless_listed, text)
    own = re.sub(r"\n{3,}", "\n\n", re.sub(r"^(Options|Access to buckets):\n(?! )", "", own, flags=re.MULTILINE))
    yield f"{'#' * max(2, len(words) + 1)} {title}\n\n```text\n{own.strip()}\n```\n"
    for other, flags in shared.items():
        if other != "torchfs":
            yield f"As for [`{other}`](#{other.replace(' ', '-')}): {', '.join(flags)}.\n"
    listed = re.search(r"^Commands:\n((?: .*\n)+)", text, re.MULTILINE)
    for name in re.findall(r"^  (\S+)", listed[1] if listed else "", re.MULTILINE):
        yield from sections(program, [*words, name], listed_at)


if __name__ == "__main__":
    print("\n".join([HEAD, *sections(sys.argv[1], [], {})]), end="")
