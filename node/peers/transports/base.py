"""The transport interface, its fetch request and its context."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from node.peers.content.client import Connections, Job
from node.peers.content.fetcher import Fetcher
from node.peers.content.progress import Meter
from node.peers.content.store import BulkBlobStore
from node.peers.content.throttle import PRIORITY_HEADER
from protocol.effects import Fetch
from protocol.fleet import Fleet
from protocol.values import Digest, NodeId, Record


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """One artifact to download, with its progress meter and cancellation handle."""

    fetch: Fetch
    meter: Meter
    job: Job

    @property
    def record(self) -> Record:
        return self.fetch.record


@dataclass(frozen=True, slots=True)
class TransportContext:
    """The agent's services that transports use. The callables are thread-safe."""

    node: NodeId
    blobstore: BulkBlobStore
    connections: Connections
    scratch_root: Path  # scratch directory for external programs, on the same file system as staging
    reserve: Callable[[Digest, int], str]  # reserves scratch space under a key; returns "" or why it cannot
    release: Callable[[Digest], None]
    identity: Path  # the directory of ca.pem, node.pem and node.key
    fleet: Callable[[], Fleet]
    address_of: Callable[[NodeId], str | None]
    on_wrong_bytes: Callable[[str, Digest, str], None]

    def fetcher(self, request: FetchRequest, nodes: tuple[NodeId, ...]) -> Fetcher:
        shared = (self.blobstore, self.connections, request.meter, request.job, self.on_wrong_bytes)
        return Fetcher(request.record, nodes, *shared, {PRIORITY_HEADER: request.fetch.priority})


class Transport(ABC):
    """A download method. `fetch` blocks in a thread, and may raise StreamBrokenError when it is cancelled."""

    PROGRAMS: tuple[str, ...] = ()  # that must be installed on this machine

    def __init__(self, context: TransportContext) -> None:
        self._context = context

    @abstractmethod
    def fetch(self, request: FetchRequest, nodes: tuple[NodeId, ...]) -> str:
        """Download the missing chunks to staging. Return "" if the artifact is complete, else the reason."""
