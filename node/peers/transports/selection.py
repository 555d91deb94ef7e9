"""Chooses the transports for an artifact and their order, each with a reason.

This is a pure function: the caller supplies the state of addresses, circuit breakers, programs and sessions.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from protocol.errors import Code, Reason
from protocol.values import NodeId

P2P_HTTP, ARIA2, RSYNC, RELAY = "p2p_http", "aria2", "rsync", "relay"
ARIA2_BYTES_MIN = 100_000_000  # below this, starting a program and copying its output costs more than it saves
ARIA2_SOURCES_MIN = 2  # from one source, the bulk protocol is as fast and verifies as it reads
RELAYS_MAX = 3  # a source that none of these can reach is in another network partition


@dataclass(frozen=True, slots=True)
class Source:
    """A node that stores the artifact. `port` and `ssh` say why that route is unusable from here, or are ""."""

    node: NodeId
    port: str = ""
    ssh: str = "no SSH entry in the hosts file"
    near: bool = False  # same provider, so its egress is cheapest


@dataclass(frozen=True, slots=True)
class Situation:
    """The facts that decide the choice of transport. `missing` maps locally unusable transports to the reason."""

    wanted_bytes: int  # excluding the chunks already in staging
    sources: tuple[Source, ...]
    relays: tuple[NodeId, ...] = ()
    missing: Mapping[str, str] | None = None
    is_folder: bool = False


@dataclass(frozen=True, slots=True)
class Route:
    """A transport, the nodes that it should try in order, and the reason for choosing it."""

    transport: str
    nodes: tuple[NodeId, ...]
    why: Reason


def routes(situation: Situation) -> tuple[Route, ...]:
    """Return the transports to try, in order. Unreachable sources come last, so a failure always has a reason."""
    missing = situation.missing or {}
    sources = sorted(situation.sources, key=lambda source: not source.near)  # stable sort, near sources first
    reached = tuple(source.node for source in sources if not source.port)
    found: list[Route] = []
    if situation.wanted_bytes > ARIA2_BYTES_MIN and len(reached) >= ARIA2_SOURCES_MIN and ARIA2 not in missing:
        found.append(_selected(ARIA2, reached, f"{situation.wanted_bytes} bytes are on {len(reached)} reachable nodes"))
    if reached:
        found.append(_selected(P2P_HTTP, reached, f"the port of {', '.join(reached)} is reachable"))
    if situation.is_folder:  # the bulk protocol stores its files in place, and `get` unpacks them meanwhile
        found.reverse()
    if RSYNC not in missing:
        found += [_selected(RSYNC, (s.node,), _by_ssh(s)) for s in sources if not s.ssh]
    holders = [source.node for source in sources]
    relays = tuple(node for node in situation.relays if node not in holders)[:RELAYS_MAX]
    if relays and RELAY not in missing:
        found.append(_selected(RELAY, relays, f"{', '.join(relays)} may reach {', '.join(holders)}"))
    unreached = tuple(source.node for source in sources if source.port)
    if unreached:  # tried last in case the port is back; cheap while the breaker is open
        why = Reason(Code.PEER_UNREACHABLE, "; ".join(source.port for source in sources if source.port))
        found.append(Route(P2P_HTTP, unreached, why))
    return tuple(found)


def _by_ssh(source: Source) -> str:
    return f"{source.node} is reachable by SSH" + (f" ({source.port})" if source.port else ", in case its port fails")


def _selected(transport: str, nodes: tuple[NodeId, ...], why: str) -> Route:
    return Route(transport, nodes, Reason(Code.SELECTED, why))
