"""Tries an artifact's transports in order, and records why each was chosen and how it ended.

Verified chunks stay in staging, so the next transport fetches only the rest.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

from node.peers.content.client import Job
from node.peers.content.inbox import payload_bytes
from node.peers.content.progress import Meter
from node.peers.content.stream import sentence_of
from node.peers.transports import ssh
from node.peers.transports.aria2 import Aria2
from node.peers.transports.base import FetchRequest, Transport, TransportContext
from node.peers.transports.p2p_http import P2pHttp
from node.peers.transports.relay import Relay
from node.peers.transports.rsync import Rsync
from node.peers.transports.selection import ARIA2, P2P_HTTP, RELAY, RSYNC, Route, Situation, Source, routes
from node.peers.transports.subprocesses import lacking
from protocol.chunks import CHUNK_BYTES
from protocol.effects import Fetch, Report
from protocol.errors import Code, Reason
from protocol.names import is_folder
from protocol.values import Digest, NodeId, Record
from storage.errors import StoreError

# A new transport needs a `Transport` class, an entry here, and a rule in `selection`.
TABLE: dict[str, Callable[[TransportContext], Transport]] = {
    P2P_HTTP: P2pHttp,
    ARIA2: Aria2,
    RSYNC: Rsync,
    RELAY: Relay,
}
CHOICES_MAX = 1_000  # remembered for `spore where NAME --transfers`
IN_PROGRESS, ARRIVED = "under way", "arrived"


@dataclass(slots=True)
class Choice:
    """One attempt to download an artifact with one transport."""

    digest: Digest
    transfer: int
    transport: str
    nodes: tuple[NodeId, ...]
    why: Reason
    at_seconds: float
    outcome: str = IN_PROGRESS  # or "arrived", or why it failed


class Failover:
    """Downloads an artifact with the first transport that works.

    `relays()` lists the connected nodes, which could relay. `refused(node)` returns why not to dial a node, or "".
    """

    def __init__(
        self,
        context: TransportContext,
        relays: Callable[[], tuple[NodeId, ...]],
        refused: Callable[[NodeId], str],
        report: Callable[[Report], None],
    ) -> None:
        self._context = context
        self._relays = relays
        self._refused = refused
        self._report = report
        self.transports: dict[str, Transport] = {name: make(context) for name, make in TABLE.items()}
        self._lock = threading.Lock()
        self._choices: deque[Choice] = deque(maxlen=CHOICES_MAX)

    def missing(self) -> dict[str, str]:
        """Return, for `status`, the transports that are unusable on this machine, with the reason."""
        return {name: why for name, transport in self.transports.items() if (why := lacking(*transport.PROGRAMS))}

    def choices(self, digest: Digest) -> list[Choice]:
        """Return the recent attempts for an artifact, oldest first."""
        with self._lock:
            return [choice for choice in self._choices if choice.digest == digest]

    def pulled(self, record: Record, transfer: int, nodes: tuple[NodeId, ...], whole: bool) -> None:
        """Add a finished multi-source download to the history of transport attempts."""
        why = Reason(Code.SELECTED, "the artifact is large, so it is pulled piece by piece from all reachable holders")
        outcome = ARRIVED if whole else "it is incomplete; the downloaded chunks are kept"
        with self._lock:
            self._choices.append(Choice(record.digest, transfer, P2P_HTTP, nodes, why, time.time(), outcome))

    def fetch(self, effect: Fetch, meter: Meter, job: Job) -> str:
        """Download to staging. Return "" on success, else the reason. Raises StreamBrokenError when cancelled."""
        reasons: dict[str, None] = {}
        for route in routes(self._situation(effect)):
            why = self._try(route, FetchRequest(effect, meter, job), bool(reasons))
            job.raise_if_cancelled()
            if not why:
                return ""
            reasons[why] = None
        return sentence_of("; ".join(reasons) or "no transport reaches a node that holds it")

    def _try(self, route: Route, request: FetchRequest, again: bool) -> str:
        digest, transfer = request.record.digest, request.fetch.transfer
        choice = Choice(digest, transfer, route.transport, route.nodes, route.why, time.time())
        with self._lock:
            self._choices.append(choice)
        sources = ", ".join(route.nodes)
        message = f"fetching {request.record.name} from {sources} by {route.transport}: {route.why}"
        self._report(Report("info" if again or route.transport != P2P_HTTP else "debug", "transport", message))
        why = "it was interrupted"
        try:
            why = self.transports[route.transport].fetch(request, route.nodes)
            return why
        finally:
            choice.outcome = why or ARRIVED
            if why:
                message = f"could not fetch from {sources} by {route.transport}: {why}"
                self._report(Report("info", "transport_failed", sentence_of(message)))

    def _situation(self, effect: Fetch) -> Situation:
        fleet = self._context.fleet()
        own = fleet.host(self._context.node).provider
        sources = tuple(
            Source(
                node,
                self._port(node),
                ssh.why_not(fleet.host(node), self._context.identity.parent),
                near=own is not None and fleet.host(node).provider == own,
            )
            for node in effect.sources
        )
        relays = () if effect.direct else self._relays()
        return Situation(self._wanted_bytes(effect), sources, relays, self.missing(), is_folder(effect.record.name))

    def _port(self, node: NodeId) -> str:
        if not self._context.address_of(node):
            return f"no address is known for {node}"
        return self._refused(node)

    def _wanted_bytes(self, effect: Fetch) -> int:
        record = effect.record
        if record.size <= CHUNK_BYTES:
            return record.size
        try:
            partial = self._context.blobstore.partial(record)
        except StoreError, OSError:
            return record.size
        with closing(partial):
            return payload_bytes(record.size, partial.missing())
