"""Machines as network namespaces on one switch, each with a limited link. The calling namespace is on the switch too."""

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

from harness import wait_until  # type: ignore[import-not-found,unused-ignore]
from shaping import BURST_SECONDS, MTU, command

# The device and the address of the calling namespace.
UPLINK, UPLINK_ADDRESS = "uplink", "10.0.0.1"
MACHINES_MAX = 250


@dataclass(frozen=True)
class Namespace:
    pid: int

    @property
    def wrapper(self) -> list[str]:
        """The start of a command that runs in it."""
        return ["nsenter", f"--net=/proc/{self.pid}/ns/net"]

    def command(self, line: str) -> str:
        return command(f"{' '.join(self.wrapper)} {line}")

    def sent_bytes(self) -> int:
        """The bytes of all packets that a machine has sent, with their headers."""
        return int(json.loads(self.command("ip -json -stats link show dev eth0"))[0]["stats64"]["tx"]["bytes"])


@contextlib.contextmanager
def namespace() -> Iterator[Namespace]:
    """It lasts as long as a process that ends with its input."""
    with subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE) as holder:
        own = os.readlink("/proc/self/ns/net")
        wait_until("the namespace exists", lambda: os.readlink(f"/proc/{holder.pid}/ns/net") != own)
        yield Namespace(holder.pid)


@contextlib.contextmanager
def machines(count: int, rate: float) -> Iterator[list[Namespace]]:
    """Each link carries `rate` bytes per second in each direction. The uplink has no limit."""
    burst = max(8 * MTU, int(rate * BURST_SECONDS))

    def limit(place: Namespace, device: str) -> None:
        place.command(f"tc qdisc add dev {device} root handle 1: htb default 1")
        shape = f"rate {rate * 8:.0f} burst {burst} cburst {burst} quantum {MTU}"
        place.command(f"tc class add dev {device} parent 1: classid 1:1 htb {shape}")

    def plug(machine: Namespace, device: str, port: str, address: str) -> None:
        switch.command(f"ip link add name {port} mtu {MTU} type veth peer name {device} mtu {MTU} netns {machine.pid}")
        switch.command(f"ip link set dev {port} master switch up")
        machine.command(f"ip address add {address}/24 dev {device}")
        machine.command(f"ip link set dev {device} up")
        machine.command("ip link set dev lo up")

    with contextlib.ExitStack() as stack:
        switch = stack.enter_context(namespace())
        switch.command(f"ip link add name switch mtu {MTU} up type bridge")
        plug(Namespace(os.getpid()), UPLINK, "port-uplink", UPLINK_ADDRESS)
        found = [stack.enter_context(namespace()) for _ in range(count)]
        for number, machine in enumerate(found):
            plug(machine, "eth0", f"port-{number}", f"10.0.0.{number + 2}")
            limit(machine, "eth0")
            limit(switch, f"port-{number}")
        yield found
