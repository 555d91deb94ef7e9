"""Limits incoming connections, in total and per address, from accept until the socket is closed.

The socket itself carries the count (`CountedSocket`), because its ownership passes to TLS, aiohttp or a thread.
"""

import socket
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ConnectionLimits:
    """The listener's limits on concurrent connections."""

    open_max: int = 1_024  # 500 nodes with a session and a transfer each; below the usual 4,096 descriptors
    open_per_address_max: int = 256  # nodes behind one NAT, and all agents of a demo, share an address
    unproven_max: int = 256  # unfinished handshakes, so that unauthenticated clients cannot take every slot
    unproven_per_address_max: int = 64  # one client must not take all of those; 64 handshakes cost 0.2 s of CPU
    bulk_threads_max: int = 112  # each is a thread with 1 MiB buffers; up to 48 are side connections of uploads
    # One client that stalls its handshakes must not occupy every thread. Up to 32 connections may be idle, and they
    # and the side connections must not block the nodes that share their address.
    bulk_per_address_max: int = 96
    hello_seconds: float = 10.0  # a hello is one packet; this allows two retransmissions on a bad link
    handshake_seconds: float = 10.0  # two round trips and 5 ms of CPU, on a machine that may be busy training


class CountedSocket(socket.socket):
    """An accepted socket that calls `on_close` once."""

    on_close: Callable[[], None] | None = None

    def close(self) -> None:
        super().close()
        tell, self.on_close = self.on_close, None
        if tell is not None:
            tell()


class ConnectionCount:
    """Counts open connections and unfinished handshakes, in total and per address."""

    def __init__(self, limits: ConnectionLimits) -> None:
        self._limits = limits
        self._open: Counter[str] = Counter()
        self._unproven: Counter[str] = Counter()

    @property
    def open(self) -> int:
        return self._open.total()

    def refusal(self, address: str) -> str:
        """Return why a connection from this address must be rejected now, or ""."""
        limits = self._limits
        if self._open[address] >= limits.open_per_address_max:
            return f"this client address already has {limits.open_per_address_max} connections open, the limit"
        if self._unproven[address] >= limits.unproven_per_address_max:
            return f"this client address already has {limits.unproven_per_address_max} unfinished handshakes, the limit"
        if self._open.total() >= limits.open_max:
            return f"this node has {limits.open_max} connections open, which is its limit"
        if self._unproven.total() >= limits.unproven_max:
            return f"this node has {limits.unproven_max} unfinished handshakes, which is its limit"
        return ""

    def admit(self, accepted: socket.socket, address: str) -> CountedSocket:
        """Count a connection as open until it is closed, and as an unfinished handshake until `proven`."""
        counted = CountedSocket(accepted.family, accepted.type, accepted.proto, accepted.detach())
        counted.setblocking(False)
        self._open[address] += 1
        self._unproven[address] += 1
        counted.on_close = lambda: _subtract(self._open, address)
        return counted

    def proven(self, address: str) -> None:
        """Record that a handshake has succeeded or failed."""
        _subtract(self._unproven, address)


def _subtract(counter: Counter[str], key: str) -> None:
    counter[key] -= 1
    if counter[key] <= 0:
        del counter[key]  # keeps the counter bounded by the open connections
