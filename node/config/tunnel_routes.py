"""The loopback ports at which a machine behind an SSH tunnel reaches the nodes that it cannot dial.

Both ends compute the ports from the hosts file, so the tunnel follows changes of the cluster. The two ends may run
different releases, so the computation must not change. The machine keeps its token's `TunnelEnd` in `DIR/tunnel`.
"""

from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from node.base.host.atomic_files import replace_file
from protocol.fleet import Fleet, split_address

FILE = "tunnel"
FIRST_PORT = 20_000
PORTS = 9_000  # they end below torchrun's 29400 and 29500, and below the kernel's ephemeral ports


class TunnelEnd(NamedTuple):
    """The issuer that maintains a tunnel, and its port on the invited machine."""

    issuer: str
    port: int


def port_for(key: str) -> int:
    return FIRST_PORT + crc32(key.encode()) % PORTS


def tunnel_routes(fleet: Fleet, end: TunnelEnd | None) -> dict[str, str]:
    """Return the address on the invited machine of each node that the tunnel forwards to.

    The machine dials public IP addresses directly. If the issuer needs a tunnel although it has such an address, a
    firewall is the cause, and the tunnel forwards to all nodes.
    """
    if end is None:
        return {}
    has_firewall = is_public(fleet.host(end.issuer).dial_address or "")
    nodes = {end.port: end.issuer}
    for name, host in sorted(fleet.hosts.items()):
        if name != end.issuer and host.dial_address and (has_firewall or not is_public(host.dial_address)):
            port = port_for(f"{end.port} {name}")
            while port in nodes:
                port += 1
            nodes[port] = name
    return {name: f"127.0.0.1:{port}" for port, name in nodes.items()}


def is_public(address: str) -> bool:
    """Whether HOST:PORT has a globally routed IP address. A DNS name may resolve to anything."""
    try:
        return ip_address(split_address(address)[0]).is_global
    except ValueError:
        return False


def is_private(address: str) -> bool:
    """Whether HOST:PORT certainly cannot be dialed from the internet."""
    host = split_address(address)[0]
    try:
        return not ip_address(host).is_global
    except ValueError:
        return "." not in host or host.endswith((".local", ".lan", ".internal", ".home.arpa"))


def store_tunnel(directory: Path, end: TunnelEnd | None) -> None:
    """Store the tunnel of a token durably, or clear the former one. Raises OSError."""
    if end != stored_tunnel(directory):
        replace_file(directory / FILE, f"{end.issuer} {end.port}\n".encode() if end else b"")


def stored_tunnel(directory: Path) -> TunnelEnd | None:
    """Return the tunnel through which a node has joined, or None if it has none or the file is damaged."""
    try:
        issuer, port = (directory / FILE).read_text().split()
        return TunnelEnd(issuer, int(port))
    except OSError, ValueError:
        return None
