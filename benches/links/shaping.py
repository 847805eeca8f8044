"""Limits, delays and counts the traffic of TCP ports on the loopback device of a private network namespace."""

import contextlib
import fcntl
import json
import multiprocessing
import os
import re
import select
import socket
import struct
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

MTU = 9000
# A link that was idle may send this much at once, which makes up for late timers.
BURST_SECONDS = 0.005
DELAY_DEVICE = "delay0"
# From linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
# An address on which the ports of the nodes are free. The links go by port alone.
BASELINE_ADDRESS = "127.255.0.1"
BASELINE_SECONDS = 3.0


def command(line: str) -> str:
    return subprocess.run(line.split(), check=True, stdout=subprocess.PIPE, text=True).stdout


def prepare_namespace() -> None:
    """Brings loopback up. Refuses a namespace that others may use."""
    devices = json.loads(command("ip -json link"))
    if any("UP" in device["flags"] for device in devices):
        raise SystemExit("this is not a new network namespace: start run.sh")
    prepare_loopback()


def prepare_loopback() -> None:
    """Makes delays possible. The network namespace must be private."""
    command(f"ip link set lo up mtu {MTU}")
    # Rules for delayed ports must come before the one for local addresses.
    command("ip rule add pref 100 lookup local")
    command("ip rule del pref 0")


@dataclass(frozen=True)
class Links:
    """One link for each port, or one for all of them. Each carries `rate` bytes per second in each direction."""

    ports: range
    rate: float
    is_shared: bool
    round_trip_seconds: float = 0.0
    device: str = "lo"

    @property
    def capacity(self) -> float:
        return self.rate * (1 if self.is_shared else len(self.ports))

    @property
    def devices(self) -> dict[str, str]:
        """The device that packets pass, by the side that has the port. Only those to a port are delayed."""
        return {"sport": self.device, "dport": DELAY_DEVICE if self.round_trip_seconds else self.device}

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        with contextlib.ExitStack() as undo:
            if self.round_trip_seconds:
                undo.enter_context(delayed(self.ports, self.round_trip_seconds))
            for device in set(self.devices.values()):
                command(f"tc qdisc add dev {device} root handle 1: htb")
                undo.callback(command, f"tc qdisc del dev {device} root")
            burst = max(4 * MTU, int(self.rate * BURST_SECONDS))
            groups = [list(self.ports)] if self.is_shared else [[port] for port in self.ports]
            links = [(side, device, ports) for side, device in self.devices.items() for ports in groups]
            for number, (side, device, ports) in enumerate(links, 1):
                parent, link = f"dev {device} parent 1:", f"1:{number:x}"
                limit = f"rate {self.rate * 8:.0f} burst {burst} cburst {burst} quantum {MTU}"
                command(f"tc class add {parent} classid {link} htb {limit}")
                for port in ports:
                    command(f"tc filter add {parent} protocol ip u32 match ip {side} {port} 0xffff flowid {link}")
            yield

    def carried_bytes(self) -> int:
        """The bytes of all packets so far, in both directions and with their headers."""
        shown = "".join(command(f"tc -s class show dev {device}") for device in set(self.devices.values()))
        return sum(map(int, re.findall(r"Sent (\d+) bytes", shown)))

    def settled_bytes(self) -> int:
        """Like `carried_bytes`, when the links have become idle: answers to abandoned requests count too."""
        carried = self.carried_bytes()
        for _ in range(600):
            time.sleep(0.5)
            carried, before = self.carried_bytes(), carried
            if carried - before < 10_000:
                return carried
        raise TimeoutError("the links are still busy after five minutes")

    def plain_tcp(self) -> tuple[float, float]:
        """The baseline: the share of the capacity that one connection per port reaches, and the time to connect."""
        with contextlib.ExitStack() as stack:
            pairs = []
            for port in self.ports:
                server = stack.enter_context(socket.create_server((BASELINE_ADDRESS, port)))
                began = time.monotonic()
                receiver = stack.enter_context(socket.create_connection((BASELINE_ADDRESS, port), timeout=60))
                round_trip = time.monotonic() - began
                sender = stack.enter_context(server.accept()[0])
                sender.settimeout(60)
                pairs.append((sender, receiver))
            blocks = max(1, int(self.capacity * BASELINE_SECONDS / len(pairs)) >> 16)
            began = time.monotonic()
            with ThreadPoolExecutor(2 * len(pairs)) as threads:
                sent = [threads.submit(send, sender, blocks) for sender, _ in pairs]
                received = sum(threads.map(receive, (receiver for _, receiver in pairs)))
            for each in sent:
                each.result()
            return received / (time.monotonic() - began) / self.capacity, round_trip


def send(sender: socket.socket, blocks: int) -> None:
    block = bytes(1 << 16)
    for _ in range(blocks):
        sender.sendall(block)
    sender.shutdown(socket.SHUT_WR)


def receive(receiver: socket.socket) -> int:
    buffer = bytearray(1 << 20)
    return sum(iter(lambda: receiver.recv_into(buffer), 0))


@contextlib.contextmanager
def delayed(ports: range, seconds: float) -> Iterator[None]:
    """Routes packets to the ports through a process that hands them back later. Not every kernel has netem."""
    with contextlib.ExitStack() as undo:
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        undo.callback(os.close, device)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DELAY_DEVICE.encode(), IFF_TUN | IFF_NO_PI))
        settings = Path("/proc/sys/net/ipv4/conf")
        for name, value in (("route_localnet", "1"), ("accept_local", "1"), ("rp_filter", "0")):
            for scope in ("all", DELAY_DEVICE):
                (settings / scope / name).write_text(value)
        command(f"ip link set {DELAY_DEVICE} up mtu {MTU} txqueuelen 10000")
        command(f"ip route add default dev {DELAY_DEVICE} src 127.0.0.1 table 1")
        relay = multiprocessing.get_context("fork").Process(target=hand_back, args=(device, seconds), daemon=True)
        relay.start()
        undo.callback(relay.join)
        undo.callback(relay.kill)
        command(f"ip rule add pref 1 iif lo ipproto tcp dport {ports[0]}-{ports[-1]} lookup 1")
        undo.callback(command, "ip rule del pref 1")
        yield


def hand_back(device: int, seconds: float) -> None:
    """The queue holds what the limited links carry within `seconds`."""
    queue: deque[tuple[float, bytes]] = deque()
    while True:
        wait = max(0.0, queue[0][0] - time.monotonic()) if queue else None
        if select.select([device], [], [], wait)[0]:
            queue.append((time.monotonic() + seconds, os.read(device, MTU)))
        while queue and queue[0][0] <= time.monotonic():
            os.write(device, queue.popleft()[1])
