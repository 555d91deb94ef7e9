"""Finds the links that pass small packets and silently drop large ones: path MTU black holes (RFC 2923, section 2.1).

A probe is an HTTPS request that fills several packets in both directions. Only the side that can dial probes a link.
It then dials that peer with small segments, because the report of the fault would otherwise be lost on the same link.
"""

import asyncio
import math
import socket
import ssl
import time
from collections.abc import Collection, Mapping
from functools import partial
from http.client import HTTPException, HTTPSConnection

from node.base.host import tcp
from node.base.host.http_request import http_request
from protocol.values import NodeId

PADDING_HEADER = "Spore-Padding"  # `/v1/healthz` returns as many bytes
PADDING_BYTES = 3_000  # two full Ethernet packets
STEP_SECONDS = 4.0  # for each round trip of a probe; TCP retransmits several times meanwhile
TROUBLED_SECONDS = 15.0  # between the probes of a link that fails
QUIET_SECONDS = 120.0  # between two probes of the other links together, which thus cost about 100 bytes a second
PROBES_MAX = 8  # at a time, each in a thread


class BlackHoles:
    def __init__(self) -> None:
        self.sources: dict[NodeId, str] = {}  # the local IP address towards each peer behind a black hole
        self._probed_at: dict[NodeId, float] = {}

    async def check(
        self,
        tls: ssl.SSLContext,
        addresses: Mapping[NodeId, tcp.Address],
        connected: Collection[NodeId],
        troubled: Collection[NodeId],
    ) -> None:
        """Probe the links that are due, and forget the peers that are not in `addresses`."""
        now = time.monotonic()
        self._probed_at = {peer: self._probed_at.get(peer, -math.inf) for peer in addresses}
        pauses = dict.fromkeys(connected, QUIET_SECONDS * len(connected))
        pauses.update(dict.fromkeys([*troubled, *self.sources], TROUBLED_SECONDS))
        due = sorted((at, peer) for peer, at in self._probed_at.items() if now - at > pauses.get(peer, math.inf))
        probes = {}
        for _, peer in due[:PROBES_MAX]:
            self._probed_at[peer] = now
            probes[peer] = tcp.start_attempt(partial(_probe, tls), addresses[peer], STEP_SECONDS)
        found = {peer: source for peer, source in self.sources.items() if peer in addresses and peer not in probes}
        for peer, probe in probes.items():
            if source := await asyncio.wrap_future(probe):
                found[peer] = source
        self.sources = found
        affected = {addresses[peer] for peer in found}
        tcp.small_segments.intersection_update(affected)
        tcp.small_segments.update(affected)


def _probe(tls: ssl.SSLContext, address: tcp.Address, seconds: float) -> str:
    """Return the local IP address if the link drops large packets, or else "".

    A request must stall in full segments and be prompt in small ones. A second round rules out a peer's pause.
    """
    try:
        for _ in range(2):
            sock = socket.create_connection(address, seconds)
            own_address = sock.getsockname()[0]
            if not _stalls(tls, sock) or _stalls(tls, tcp.connect_with_small_segments(address, seconds / 2)):
                return ""
        return str(own_address)
    except OSError, HTTPException, ValueError:
        return ""


def _stalls(tls: ssl.SSLContext, sock: socket.socket) -> bool:
    connection = HTTPSConnection("spore", context=tls)
    try:
        with sock:  # the TLS socket takes over its descriptor
            connection.sock = tls.wrap_socket(sock)
        http_request(connection, "GET", "/v1/healthz", 0, {PADDING_HEADER: "x" * PADDING_BYTES})
    except TimeoutError:
        return True
    return False
