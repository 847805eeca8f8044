#!/usr/bin/env python3
"""Checks the page of `torchfs web` in headless Chromium, and takes its screenshot. Needs FUSE.

    TORCHFS=target/release/torchfs tests/browser/status_page.py [--screenshot docs/operations/status-page.png]

CHROMIUM names another browser than `chromium`.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import select
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from html.parser import HTMLParser
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

DEADLINE_SECONDS = 120
TORCHFS = os.path.abspath(shutil.which(os.environ.get("TORCHFS", "torchfs")) or "torchfs")
CHROMIUM = os.environ.get("CHROMIUM", "chromium")

# Every element and attribute that the server writes.
ELEMENTS = set(
    "html head meta title style body header main section nav div span p a b h1 h2 h3 dl dt dd "  # noqa: SIM905
    "table thead tbody tr th td figure figcaption svg rect line text".split()
)
ATTRIBUTES = set(
    "lang charset name content http-equiv nonce class href role aria-label aria-hidden "  # noqa: SIM905
    "viewbox x y x1 x2 y1 y2 width height".split()
)

# Directories with the number and size of their files.
DATASET = {
    "datasets/images": (1500, 48 << 10),
    "datasets/speech": (40, 1 << 20),
    "checkpoints/run-17": (4, 16 << 20),
    "teams/vision": (22, 1 << 20),
    "teams/language": (9, 1 << 20),
}


class Document(HTMLParser):
    """The document that the browser has built."""

    def __init__(self, markup: str) -> None:
        super().__init__()
        self.elements: set[str] = set()
        self.attributes: set[str] = set()
        self.links: list[str] = []
        self.text = ""
        self.feed(markup)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.add(tag)
        self.attributes.update(name for name, _ in attrs)
        self.links.extend(value or "" for name, value in attrs if name == "href")

    def handle_data(self, data: str) -> None:
        self.text += data


class Trap(BaseHTTPRequestHandler):
    """The server to which hostile names point."""

    requests: list[str] = []

    def do_GET(self) -> None:
        self.requests.append(self.path)
        self.send_error(404)


def torchfs(*args: str | Path) -> str:
    return subprocess.run([TORCHFS, "-q", *args], check=True, stdout=subprocess.PIPE, text=True, timeout=DEADLINE_SECONDS).stdout


def succeeds(*args: str | Path) -> bool:
    return subprocess.run([TORCHFS, *args], capture_output=True, timeout=DEADLINE_SECONDS).returncode == 0


def start(stack: ExitStack, *args: str | Path) -> subprocess.Popen[str]:
    process = subprocess.Popen([TORCHFS, "-q", *args], stdout=subprocess.PIPE, text=True)
    stack.callback(process.kill)
    stack.callback(process.wait, DEADLINE_SECONDS)
    stack.callback(process.terminate)
    return process


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    end = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < end, f"waited in vain until {what}"
        time.sleep(0.2)


def start_cluster(stack: ExitStack, work: Path, mountpoint: Path) -> None:
    """Starts a cluster with files, quotas and a mount."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        # The nodes take consecutive ports, below those that the kernel hands out.
        port = 10_000 + free.getsockname()[1] % 2000 * 10
    os.environ.update(TORCHFS_CREDENTIALS=str(work / "credentials"), TORCHFS_META=f"127.0.0.1:{port}")
    start(stack, "up", "--data", work / "cluster", "--port", str(port))
    wait_until("the cluster is healthy", lambda: succeeds("status"))
    for directory, (count, size) in DATASET.items():
        (work / "source" / directory).mkdir(parents=True)
        for number in range(count):
            (work / "source" / directory / f"{number:05}").write_bytes(os.urandom(size))
    torchfs("put", "-r", *(work / "source").iterdir(), "/")
    wait_until("quotas can be set", lambda: succeeds("quota", "set", "/checkpoints", "--bytes", "256M"))
    torchfs("quota", "set", "/teams/vision", "/teams/language", "--bytes", "25M", "--files", "100")
    mountpoint.mkdir(exist_ok=True)
    start(stack, "mount", mountpoint, "--cache-dir", work / "cache", "--cache-size", "96M", "--cache-group", "job7")
    wait_until("the mount serves", (mountpoint / "datasets").exists)


def read_epochs(mountpoint: Path, name: str, epochs: int, files: int) -> None:
    """Announces shuffled epochs, and reads them like a training whose dataset does not fit into the page cache."""
    paths = [f"datasets/images/{number:05}" for number in range(files)]
    for epoch in range(epochs):
        random.Random(epoch).shuffle(paths)
        (mountpoint / ".torchfs/schedule").write_text("\n".join([json.dumps({"epoch": epoch, "name": name}), *paths]))
        for path in paths:
            with (mountpoint / path).open("rb") as file:
                file.read()
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            time.sleep(0.001)


def browse(work: Path, url: str, *flags: str) -> str:
    """Opens an address. The browser can look up no name, so it reaches only the servers of this test."""
    isolation = [f"--user-data-dir={work}/browser", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    isolation += ["--no-proxy-server", "--disable-background-networking", f"--log-net-log={work}/network.json"]
    # Chromium has no sandbox for root.
    isolation += ["--no-sandbox"] if os.geteuid() == 0 else []
    command = [CHROMIUM, "--headless", "--disable-gpu", *isolation, *flags, url]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=DEADLINE_SECONDS).stdout


def checked_document(work: Path, url: str) -> Document:
    """Opens the page, and checks that it has only the server's elements and has loaded nothing."""
    document = Document(browse(work, url, "--dump-dom"))
    assert document.elements <= ELEMENTS, document.elements - ELEMENTS
    assert document.attributes <= ATTRIBUTES, document.attributes - ATTRIBUTES
    assert all(link.startswith("?key=") for link in document.links), document.links
    # The browser's own requests have no page as their initiator.
    events = [event.get("params", {}) for event in json.loads((work / "network.json").read_text())["events"]]
    assert any(event.get("url") == url for event in events), "the log lacks the page itself"
    of_page = {event.get("url") for event in events if str(event.get("initiator")).startswith("http://127.0.0.1")}
    assert of_page <= {url}, of_page
    return document


def check_hostile_names(stack: ExitStack, work: Path, mountpoint: Path, url: str) -> None:
    trap = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Trap))
    threading.Thread(target=trap.serve_forever, daemon=True).start()
    stack.callback(trap.shutdown)
    # A name has no slash, and browsers take a backslash for one.
    name = f"\"'><img src=\\\\127.0.0.1:{trap.server_port}\\a onerror=alert(1)><script>"
    (mountpoint / name / "inside").mkdir(parents=True)
    os.mkdir(os.fsencode(mountpoint) + b"/\xff\n\x1b")
    torchfs("quota", "set", "/" + name, "--files", "10")
    read_epochs(mountpoint, name, epochs=1, files=100)
    document = checked_document(work, url)
    assert document.text.count(name) >= 3, "the directory, its quota and the order are shown as text"
    assert r"\xff\n\u{1b}" in document.text
    link = next(link for link in document.links if "onerror" in link)
    assert "inside" in checked_document(work, url.split("?")[0] + link).text
    assert not Trap.requests, Trap.requests


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--screenshot", type=Path, help="save the page as this PNG file")
    parser.add_argument("--dark", action="store_true", help="take the screenshot in dark colours")
    parser.add_argument("--mountpoint", type=Path, help="an empty directory, which the page names; default: a temporary one")
    args = parser.parse_args()
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="torchfs-")))
        mountpoint = (args.mountpoint or work / "mnt").resolve()
        start_cluster(stack, work, mountpoint)
        read_epochs(mountpoint, "train", epochs=6, files=DATASET["datasets/images"][0])
        output = start(stack, "web", "--listen", "127.0.0.1:0", mountpoint).stdout
        assert output and select.select([output], [], [], DEADLINE_SECONDS)[0], "torchfs web prints no address"
        url = output.readline().strip()
        assert url.startswith("http://127.0.0.1:"), "torchfs web did not start"

        text = checked_document(work, url).text
        for part in ["HEALTHY", "epoch 5, hits", "datasets", "/teams/vision", "leader", "job7", str(mountpoint)]:
            assert part in text, f"the page lacks {part}: {text}"
        assert "needs its key" in browse(work, url.split("?")[0], "--dump-dom")
        if args.screenshot:
            colours = f"--blink-settings=preferredColorScheme={0 if args.dark else 1}"
            window = ["--window-size=1200,1860", "--hide-scrollbars"]
            browse(work, url, f"--screenshot={args.screenshot.resolve()}", colours, *window)
        check_hostile_names(stack, work, mountpoint, url)
    print("ok")


if __name__ == "__main__":
    main()
