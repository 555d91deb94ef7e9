"""The table of transports. A new transport needs a `Transport` class, an entry here, and a rule in `selection`."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from node.transports.aria2 import Aria2
from node.transports.base import Transport, TransportContext
from node.transports.p2p_http import P2pHttp
from node.transports.relay import Relay
from node.transports.rsync import Rsync
from node.transports.selection import ARIA2, P2P_HTTP, RELAY, RSYNC

TABLE: Mapping[str, Callable[[TransportContext], Transport]] = {
    P2P_HTTP: P2pHttp,
    ARIA2: Aria2,
    RSYNC: Rsync,
    RELAY: Relay,
}
