"""The guide works as it is written: its `sh` and `python` blocks run in the order of the book, on machines in namespaces.

| in a page | meaning |
|---|---|
| a block's first line `# on a, b and c` | it and the following blocks run on these machines, at the same time |
| a Python block's first line `# NAME.py` | it is saved as that file. Other Python blocks are run |
| a `text` block after a block | its last command prints these lines, with any exit code. `status` is repeated for that |
| `<!-- twice -->` before a block | a user would repeat it, so it runs twice |
| `<!-- not run: REASON -->` | it cannot run here. Its flags are still compared with `--help` |
| `<!-- fails: NAME -->`, `<!-- replaced: NAME -->` | before the block, this machine loses power, or gets empty disks |

All machines share their working directory. `/srv` and `/mnt` stand for directories of each machine.

Commands in the sentences of the whole manual run too, if they have a path. The flags of all others are compared with `--help`.
"""

import functools
import itertools
import re
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from cluster import BINARY
from machines import Network, can_make_machines, eventually

PACKAGE = Path(__file__).parents[1]
DOCS = PACKAGE.parent / "docs"
PAGES = re.findall(r"\((guide/\S+\.md)\)", (DOCS / "SUMMARY.md").read_text())
# test_pages.py, test_shard_pages.py, test_text_page.py and test_slices_page.py run these, and check what they announce.
FRAMEWORK_PAGES = ["guide/frameworks.md", "guide/streams.md", "guide/text.md", "guide/slices.md"]
MACHINES = ["bucket", "laptop", "node1", "node2", "node3", "node4", "gpu1", "gpu2", "lab1", "standby"]
BLOCK = re.compile(r"^(?:<!-- ([^\n]*) -->\n)?```(sh|python)\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)
# The exit code for "try again later". A user is slower than this test, whose nodes may still be starting.
UNAVAILABLE = 6

# For the commands in sentences: what they find, and what a reader would put for their placeholders.
PROSE_SETUP = '''torchfs up --data /srv/torchfs &
mkdir -p /mnt/torchfs data && echo sample > data/base.ckpt && tar -czf shard.tar.gz data
torchfs mkdir -p /data /images /models /runs/7 /runs/first /shards /teams/vision /users/ada
for path in /data/file /data/gone /runs/7/last.ckpt /runs/first/best.pt /shards/0.tar.gz; do torchfs put shard.tar.gz $path; done
for label in old kept test1; do torchfs snapshot /data $label; done
torchfs get /data/file s3://corpora/base.ckpt && torchfs rm /data/gone
torchfs agent start && torchfs mount --background /mnt/torchfs'''
PROSE_VALUES = {
    r"sync DIR /mnt/data/DIR": "sync data /mnt/torchfs/copy",
    r"s3://\w+": "s3://corpora",
    r"@v3(?= ')": "@old",
    r"(?<=protect /data@)v3": "kept",
    r"DIR URL": "/data s3://corpora/data",
    r"ARCHIVE\.\.\.|SOURCE\.\.\.": "shard.tar.gz",
    r"(?<=chown )(:GROUP|:vision|ada)": ":root",
    r"(?<=--ec)$": " 2+1",
    r"(?<=--keep-deleted)$": " 7d",
    r"(?<=warm )/images": "/mnt/torchfs/images",
    r"MOUNT(POINT)?|(?<=--upgrade )DIR|(?<=umount )DIR|((?<=pin )|(?<=warm )|(?<=--check ))PATH": "/mnt/torchfs",
    r"DIR|PATH": "/data",
    r"FILE": "/data/file",
}
# These need the internet, an outage or a stopped node, or they serve until they are stopped.
PROSE_NOT_RUN = re.compile(r"hf://|recover|--metadata-dir|ADDRS|torchfs (up|s3|mount --cache-group) ")
# These would make later commands fail.
PROSE_LAST = re.compile(r"umount|snapshot rm")

pytestmark = pytest.mark.skipif(not BINARY, reason="TORCHFS names no binary")


@dataclass
class Block:
    mark: str
    language: str
    text: str
    prints: str

    def commands(self):
        return [line for line in self.text.replace("\\\n", " ").splitlines() if not line.startswith("#")]


def blocks(page):
    return [Block(*found) for found in BLOCK.findall((DOCS / page).read_text())]


def prose_commands():
    pages = re.findall(r"\(((?:guide|data|mount|operations|python|reference|rust)/\S+\.md)\)", (DOCS / "SUMMARY.md").read_text())
    sentences = (re.sub(r"(?s)```.*?```", "", (DOCS / page).read_text()) for page in ["../README.md", *pages])
    spans = (" ".join(span.split()) for text in sentences for span in re.findall(r"`([^`]+)`", text))
    return list(dict.fromkeys(span for span in spans if span.startswith("torchfs ")))


@functools.cache
def flags_of(*subcommand):
    usage = subprocess.run([BINARY, *subcommand, "--help"], stdout=subprocess.PIPE, text=True, check=True).stdout
    return re.findall(r"(?<!\S)--?[\w-]*", usage)


class Reader:
    """Does what the pages say."""

    def __init__(self, network):
        self.network, self.names = network, []

    def follow(self, block):
        action, _, name = block.mark.partition(": ")
        assert action in ("", "twice", "not run", "fails", "replaced"), block.mark
        if action == "not run":
            return
        if action == "fails":
            self.network.power_off(name)
        if action == "replaced":
            shutil.rmtree(self.network.root / name)
        first = block.text.splitlines()[0]
        if first.startswith("# on "):
            self.names = re.split(", | and ", first.removeprefix("# on "))
        commands = block.commands()
        if block.language == "python":
            is_file = re.fullmatch(r"# \w+\.py", first)
            (self.network.root / "work" / (first[2:] if is_file else "example.py")).write_text(block.text)
            commands = [] if is_file else ["python example.py"]
        for _ in range(2 if action == "twice" else 1):
            for number, command in enumerate(commands, 1):
                self.run(command, block.prints if number == len(commands) else "")

    def run(self, command, prints):
        def attempt():
            for name in self.names:
                self.network[name].start(re.sub(r"(?<![\w:/])/(srv|mnt)/", rf"{self.network.root}/{name}/\1/", command))
            for name, (code, output) in [(name, self.network[name].finish()) for name in self.names]:
                report = f"on {name}, `{command}` exits with {code}:\n{output}"
                is_expected = all(line in output for line in prints.splitlines()) if prints else code == 0
                if not is_expected and (code == UNAVAILABLE or command == "torchfs status"):
                    return report
                assert is_expected, report
                assert "Warning: torchfs" not in output, report
            return None

        eventually(attempt)
        if command.startswith("torchfs up "):
            machine = self.network[self.names[0]]
            eventually(lambda: None if "127.0.0.1:7100" in machine.output() else machine.output())


@pytest.fixture
def network(tmp_path):
    """The machines of the guide, and MinIO with the bucket `corpora`."""
    servers = subprocess.run([PACKAGE.parent / "tests/servers/install"], stdout=subprocess.PIPE, text=True, check=False)
    if servers.returncode or not can_make_machines():
        pytest.skip("machines need root, namespaces, /dev/fuse and MinIO")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/torchfs").symlink_to(BINARY)
    key = "key-of-the-guide"
    started = Network(tmp_path, MACHINES, {
        "PATH": f"{tmp_path}/bin:{Path(sys.executable).parent}:/usr/bin:/usr/sbin:/bin:/sbin",
        "PYTHONPATH": f"{PACKAGE}/src:{PACKAGE}/tests/metadata",
        "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "AWS_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": "http://bucket:9000", "AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": key,
    })
    try:
        bucket, programs = started["bucket"], shlex.quote(servers.stdout.strip())
        settings = f"MINIO_ROOT_USER={key} MINIO_ROOT_PASSWORD={key} MINIO_CI_CD=1 MINIO_UPDATE=off MINIO_BROWSER=off"
        bucket.check(f"{settings} {programs}/minio server --quiet ~/objects &")
        bucket.check("mkdir -p ~/corpora/speech && for n in 1 2 3; do echo $n >~/corpora/speech/$n.wav; done")
        bucket.check(f"{programs}/rclone copy --retries 100 --retries-sleep 1s ~/corpora "
                     "\":s3,provider=Minio,env_auth,endpoint='$AWS_ENDPOINT_URL':corpora\"")
        yield started
    finally:
        started.close()


def test_a_reader_can_follow_the_guide(network):
    reader = Reader(network)
    for page in PAGES:
        if page not in FRAMEWORK_PAGES:
            for block in blocks(page):
                reader.follow(block)


def test_the_commands_in_sentences_work(network):
    reader = Reader(network)
    reader.follow(Block("", "sh", f"# on laptop\n{PROSE_SETUP}", ""))
    commands = [command for command in prose_commands() if re.search(r"/|\b(DIR|PATH|FILE|MOUNT)", command)]
    assert len(commands) > 40
    for command in sorted(commands, key=lambda command: bool(PROSE_LAST.search(command))):
        if not PROSE_NOT_RUN.search(command):
            for placeholder, value in PROSE_VALUES.items():
                command = re.sub(placeholder, value, command)
            reader.run(command, "")


def test_each_block_has_a_language_that_says_whether_it_runs():
    for page in PAGES:
        text = (DOCS / page).read_text()
        languages = re.findall(r"^ *```(.*)", text, re.MULTILINE)[::2]
        assert set(languages) <= {"sh", "python", "text", "yaml", "ini", "fstab"}, page
        assert len(blocks(page)) == languages.count("sh") + languages.count("python"), page
        assert sum(bool(block.prints) for block in blocks(page)) == languages.count("text"), page


def test_commands_that_are_not_run_have_flags_that_exist():
    skipped = [block for page in PAGES for block in blocks(page) if block.mark.startswith("not run") and block.language == "sh"]
    lines = [line for block in skipped for line in block.commands()] + prose_commands()
    calls = [found[1].split() for line in lines if (found := re.match(r"(?:sudo )?(?:torchfs|admin) ([^#&]*)", line))]
    assert calls
    for words in calls:
        subcommand = itertools.takewhile(re.compile("[a-z][a-z0-9]*").fullmatch, words[:1] if words[0] == "chown" else words)
        assert {word for word in words if word.startswith("-") and word != "-"} <= {*flags_of(*subcommand)}, words


def test_the_reference_of_commands_is_that_of_the_program():
    written = subprocess.run([sys.executable, DOCS / "commands.py", BINARY], stdout=subprocess.PIPE, text=True, check=True).stdout
    page = "reference/commands.md"
    assert written == (DOCS / page).read_text(), f"run: docs/commands.py target/debug/torchfs > docs/{page}"
