"""Simulates machines as network namespaces on a bridge, with rate limits and blockable ports. Requires root.

Names include the pid and a random word, so concurrent runs do not collide. Everything is removed afterwards.
"""

import os
import secrets
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import tool

SECONDS_MAX = 30.0


@dataclass
class Machines:
    """Namespaces `<word>-<node>` with addresses from <range>.<net>.1 upward, joined by a bridge in `<word>-net`."""

    nodes: Sequence[str]
    range: str = "10.95"
    word: str = field(default_factory=lambda: f"sp{secrets.token_hex(3)}")
    net: int = field(default_factory=lambda: (os.getpid() + secrets.randbelow(250)) % 250 + 1)

    def address(self, node: str) -> str:
        return f"{self.range}.{self.net}.{self.nodes.index(node) + 1}"

    def inside(self, node: str) -> tuple[str, ...]:
        """Return the prefix that runs a command on this machine."""
        return ("ip", "netns", "exec", f"{self.word}-{node}")

    def run(self, node: str, *words: str, stdin: str = "") -> str:
        return _run(*self.inside(node), *words, stdin=stdin)

    def make(self) -> None:
        _run("ip", "netns", "add", f"{self.word}-net")
        self.run("net", "ip", "link", "add", "bridge", "type", "bridge")
        self.run("net", "ip", "link", "set", "bridge", "up")
        for node in self.nodes:
            _run("ip", "netns", "add", f"{self.word}-{node}")
            self.run(
                "net", "ip", "link", "add", f"v-{node}", "type", "veth", "peer", "eth0", "netns", f"{self.word}-{node}"
            )
            self.run("net", "ip", "link", "set", f"v-{node}", "master", "bridge", "up")
            self.run(node, "ip", "address", "add", f"{self.address(node)}/24", "dev", "eth0")
            self.run(node, "ip", "link", "set", "eth0", "up")
            self.run(node, "ip", "link", "set", "lo", "up")

    def remove(self) -> None:
        for node in [*self.nodes, "net"]:
            subprocess.run(["ip", "netns", "delete", f"{self.word}-{node}"], check=False, capture_output=True)

    def block(self, a: str, b: str, *ports: int, silently: bool = True) -> None:
        """Block these ports between two machines, also for established connections.

        Packets are dropped if `silently` is set. Otherwise they are answered with a reset, as by a closed port.
        """
        verdict = "drop" if silently else "reject with tcp reset"
        ends = ("dport", "sport") if silently else ("dport",)  # blocking the source port would also block the resets
        listed = ", ".join(map(str, ports))
        for here, there in ((a, b), (b, a)):
            peer = self.address(there)
            rules = [f"add rule inet spore in ip saddr {peer} tcp {end} {{ {listed} }} {verdict}" for end in ends]
            chain = "add chain inet spore in { type filter hook input priority 0; }"
            self.run(here, "nft", "-f", "-", stdin="\n".join(["add table inet spore", chain, *rules, ""]))

    def drop_large_packets(self, node: str, directions: Sequence[str] = ("from", "to"), mtu: int = 1_400) -> None:
        """Silently drop the larger packets from or to a machine, as a tunnel does whose ICMP errors are filtered."""
        for receiver in self.nodes:
            self.run(receiver, "ip", "link", "set", "eth0", "gso_max_segs", "1")  # or the filter sees merged packets
            rules = ["add table inet spore", "add chain inet spore in { type filter hook input priority 0; }"]
            for direction in directions:
                end = f"{'saddr' if direction == 'from' else 'daddr'} {self.address(node)}"
                rules.append(f"add rule inet spore in iif eth0 ip {end} meta length > {mtu} drop")
            self.run(receiver, "nft", "-f", "-", stdin="\n".join([*rules, ""]))

    def unblock(self, *nodes: str) -> None:
        for node in nodes:
            self.run(node, "nft", "flush", "ruleset")

    def limit(self, node: str, rate: str) -> None:
        """Limit this machine's egress to a rate such as `200mbit`."""
        self.run(
            node, "tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", rate, "burst", "128kb", "latency", "50ms"
        )

    def limit_at_router(self, node: str, bits_per_second: int, queue_ms: int = 100) -> None:
        """Put a slow hop behind this machine, whose own kernel then sees only delays and losses, as on a real link."""
        near, far, hop = f"n-{node}", f"f-{node}", f"b-{node}"
        self.run("net", "ip", "link", "add", hop, "up", "type", "bridge")
        self.run("net", "ip", "link", "add", near, "type", "veth", "peer", far)
        for device, bridge in ((f"v-{node}", hop), (near, hop), (far, "bridge")):
            self.run("net", "ip", "link", "set", device, "master", bridge, "up")
        shaping = ("rate", f"{bits_per_second}bit", "burst", "16kb", "latency", f"{queue_ms}ms")
        self.run("net", "tc", "qdisc", "add", "dev", near, "root", "tbf", *shaping)

    def uplink_bytes(self, node: str) -> int:
        """Return the bytes that have passed the hop of `limit_at_router`."""
        return int(self.run("net", "cat", f"/sys/class/net/n-{node}/statistics/tx_bytes"))


@contextmanager
def machines(*nodes: str) -> Iterator[Machines]:
    if os.geteuid() != 0:
        pytest.skip("network namespaces need root")
    for program in ("ip", "tc", "nft"):
        tool(program)
    made = Machines(nodes)
    try:
        made.make()
        yield made
    finally:
        made.remove()


def spread(fleet: LocalFleet, made: Machines) -> None:
    """Assign each agent of a prepared cluster to the machine with the same name."""
    for name, node in fleet.nodes.items():
        node.prefix = made.inside(name)


def _run(*words: str, stdin: str = "") -> str:
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert done.returncode == 0, f"{' '.join(words)}: {done.stderr}"
    return done.stdout
