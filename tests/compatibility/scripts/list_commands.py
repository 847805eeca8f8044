"""list_commands.py PROGRAM: prints a complete command line for each command, flag, alias and named value of a release."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator

EVICTION = ["fifo", "filo", "lru", "lfu", "schedule"]
PREFETCH = ["none", "schedule", "sequential", "history", "auto"]
TOKEN = f"{0:08}-{0:032}-{0:032}@127.0.0.1:7100"

# Values for placeholders of the help, by flag or by placeholder. All others get "1".
VALUES = {
    "--eviction": EVICTION,
    "--policy": [",".join(EVICTION)],
    "--prefetch": PREFETCH,
    "--encryption": ["remote", "always", "never"],
    "--keep-deleted": ["0", "30m", "12h", "7d", "inherit"],
    "--cache-size": ["0", "200G", "10GiB", "50%"],
    "--format-level": ["13"],
    "--memory": ["512M", "2G"],
    "--speed": ["2x", "max"],
    "--zip-encoding": ["cp932"],
    "--log": ["debug"],
    "--peers": ["1=127.0.0.1:7100,2=127.0.0.2:7100"],
    "--domain": ["host=h1,rack=r1"],
    "-o": ["ro"],
    "ADDR": ["127.0.0.1:7100"],
    "ADDR,...": ["127.0.0.1:7100,127.0.0.2:7100"],
    "TOKEN": [TOKEN],
    "TOKEN|ADDR,...": ["127.0.0.1:7100", TOKEN],
    "K+M": ["4+2"],
    "SIZE": ["4096", "64KiB", "10G"],
    "SIZE,...": ["25%,1G"],
    "TIME": ["30s", "10m", "2h"],
    "FILE.svg": ["plot.svg"],
    "ID": ["0123abcd"],
    "PATH": ["/a"],
    "MODE": ["755"],
    "OWNER": ["1000", "1000:100"],
}

MOUNT_OPTIONS = """rw allow_other noallow_other exec noexec remount hard soft timeo=30 umount_timeo=30 commit=5 local_lock=all
    local_lock=none cache_dir=/cache cache_size=1G eviction=lru prefetch=none metrics=127.0.0.1:9100 user_id=0 group_id=0
    max_read=4096 blksize=4096 defaults auto noauto user nouser users owner group nofail _netdev dev nodev suid nosuid async
    dirsync atime noatime relatime norelatime strictatime nostrictatime diratime nodiratime lazytime nolazytime iversion
    noiversion silent loud default_permissions x-systemd.automount
    read_buffers=64M instance_credentials memory=512M cache_group=job group_size=1G group_listen=127.0.0.1:7300
    hide_snapshots restarts=0 nofill"""

# What the help does not list.
HIDDEN = ["ls -A", "meta rm 1", "mount /a --fake", "mount /a --serve-background"]
HIDDEN += [f"mount /a -o {','.join(MOUNT_OPTIONS.split())}", "policy set /a --ec 2+1 --keep-deleted 7d"]
HIDDEN += [f"policy set /a --write-back{value}" for value in ["=true", "=yes", "=false", "=no", " on", " off"]]
HIDDEN += ["sync /a /b --endpoint-url 1", "agent run --background-log /a"]
HIDDEN += ["snapshot /a v1", "snapshot /a@v1", "quota set /a --bytes none --files none"]
HIDDEN += ["snapshot list", "snapshot remove /a@v1", "snapshot delete /a@v1"]
HIDDEN += ["mount-keeper /a", "chmod -r 755 /a", "chown -r 1:1 /a", "read-table"]
HIDDEN += ["mount s3://bucket /a -o endpoint=http://127.0.0.1:9000,region=r,aws_profile=p,azure_account=a,anonymous"]

# Required arguments that the usage line does not spell out.
REQUIRED = {"policy set": "/a --ec 2+1", "pin": "/a", "put": "/a /b", "get": "/a /b", "mv": "/a /b", "import": "/a /b"}
REQUIRED |= {"quota set": "/a --bytes 1G", "cp": "/a /b"}

# Without further arguments, these print their help or are refused.
ONLY_HELP = {"snapshot", "repair", "node hold 1"}

# Flags that need another one.
COMPANIONS = {"sim --group-size": "--machines 2", "sim --same-data": "--machines 2"}
COMPANIONS |= {"s3 --cache-size": "--cache-dir 1", "s3 --tls-cert": "--tls-key 1", "s3 --tls-key": "--tls-cert 1"}
COMPANIONS |= {f"snapshot {flag}": "/a v1" for flag in ["--index", "--no-index", "--protect", "--message", "-m"]}
COMPANIONS |= {"tls --force": "--finish-rotation"}

ENTRY = re.compile(r"^ {2,6}(?:(-\w)(?:, )?)?(--[\w-]+)?(\[=)? ?(?:[<\[]([^>\]]+)[>\]])?")


def entries(text: str, section: str) -> Iterator[tuple[list[str], bool, str | None, list[str]]]:
    """The flags of each entry of a section of the help, whether its value follows `=`, its placeholder, and its values."""
    body = re.search(rf"^{section}:\n((?:(?: .*)?\n)*)", text, re.MULTILINE)
    for entry in re.split(r"\n(?= {2,6}[-<\[])", body[1]) if body else []:
        if match := ENTRY.match(entry):
            short, long, equals, placeholder = match.groups()
            inline = re.search(r"\[possible\s+values:([^\]]*)\]", entry)
            named = inline[1].replace(",", " ").split() if inline else re.findall(r"^ +- ([\w-]+)", entry, re.MULTILINE)
            values = named or VALUES.get(long or short) or VALUES.get(placeholder, ["1"])
            yield [flag for flag in (short, long) if flag], bool(equals), placeholder, values


def lines(program: str, command: str) -> Iterator[str]:
    text = subprocess.run([program, *command.split(), "--help"], capture_output=True, text=True, check=True).stdout
    usage = text.partition("Usage: ")[2].splitlines()[0]
    subcommands = re.search(r"^Commands:\n((?: .*\n)*)", text, re.MULTILINE)
    for name in re.findall(r"^  ([\w-]+)", subcommands[1], re.MULTILINE) if subcommands else []:
        yield from lines(program, f"{command} {name}".strip())
    if usage.endswith("<COMMAND>") and command:
        return

    arguments = [(placeholder, values) for _, _, placeholder, values in entries(text, "Arguments")]
    first = {placeholder: values[0] for placeholder, values in arguments}
    words = re.findall(r"--[\w-]+|<[^>]+>", usage)
    filled = [word if word[0] == "-" else first.get(word[1:-1]) or VALUES.get(word[1:-1], ["1"])[0] for word in words]
    base = f"{command} {REQUIRED.get(command, ' '.join(filled))}" if command else "df"
    yield base
    for placeholder, values in arguments:
        if f"[{placeholder}]" in usage:
            yield from (base + f" {value}" * (2 if f"[{placeholder}]..." in usage else 1) for value in values)
        else:
            yield from (f"{base.removesuffix(values[0])}{value}" for value in values[1:])
            if usage.endswith(f"<{placeholder}>..."):
                yield f"{base} {values[0]}"
    for flags, has_equals, placeholder, values in [*entries(text, "Options"), *entries(text, "Access to buckets")]:
        # The options of the program are listed once.
        is_global = flags[-1] in ("--meta", "--quiet", "--encryption", "--log")
        if flags[-1] in ("--help", "--version") or flags[-1] in base.split() or is_global != (not command):
            continue
        for flag in flags:
            start = f"{base} {COMPANIONS.get(f'{command} {flag}', '')} {flag}"
            if has_equals or not placeholder:
                yield start
            for value in values if placeholder else []:
                yield f"{start}{'=' if has_equals else ' '}{value}"


def main(program: str) -> None:
    for line in sorted({" ".join(line.split()) for line in [*lines(program, ""), *HIDDEN]} - ONLY_HELP):
        # The release parses the words before it sees --help, and runs nothing.
        done = subprocess.run([program, *line.split(), "--help"], capture_output=True, text=True)
        if done.returncode != 0:
            raise SystemExit(f"the release refuses `{line}`: {done.stderr}")
        print(line)


if __name__ == "__main__":
    main(*sys.argv[1:])
