"""Fails if a test command of CONTRIBUTING.md compiles something. Run it after ./test, with the same environment."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
ALIASES = dict(re.findall(r'(?m)^(test-\w+) = "(.*)"$', (ROOT / ".cargo/config.toml").read_text()))
# Tests of clusters run these for the program and the examples, and ./demo runs the last one.
NESTED = {
    ("test", "--no-run", "--workspace", "--test", "offline"),
    ("build", "--workspace", "--examples"),
    ("build", "--workspace", "--bin", "torchfs"),
}


def builds() -> set[tuple[str, ...]]:
    """For each command, the arguments that only build what it runs."""
    found = set()
    for command in re.findall(r"cargo ((?:test|run)\b[^`#\n]*)", (ROOT / "CONTRIBUTING.md").read_text()):
        name, _, rest = command.partition(" ")
        arguments = f"{ALIASES.get(name, name)} {rest}".partition(" -- ")[0]
        # Filters select no other code.
        selection = re.findall(r"(?:-p|--test|--features) \S+|--(?:workspace|lib|tests)\b", arguments)
        found.add((*(["build"] if name == "run" else ["test", "--no-run"]), *" ".join(selection).split()))
    return found


def first_compiled(arguments: tuple[str, ...]) -> str | None:
    command = ["cargo", *arguments, "--color=never"]
    with subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True) as cargo:
        for line in cargo.stderr or ():
            if line.lstrip().startswith(("Compiling", "error")):
                cargo.kill()
                return line.strip()
    return f"exit code {cargo.returncode}" if cargo.returncode else None


def main() -> None:
    commands = builds()
    for arguments in sorted(commands | NESTED):
        if line := first_compiled(arguments):
            sys.exit(
                f"`cargo {' '.join(arguments)}` does not use the build of ./test: {line}\n"
                "Add the missing library or feature to tests/features/Cargo.toml, or a feature of our own crates to the\n"
                "dev-dependencies. Compare `cargo tree -e normal,build,dev -f '{p} {f}'` with `-p CRATE` and with `--workspace`."
            )
    print(f"{len(commands)} test commands compile nothing")
    sys.exit(not commands)


if __name__ == "__main__":
    main()
