"""The interface that `Ingestor` offers to its parts, defined separately to avoid an import cycle."""

import asyncio
import os
from collections.abc import Awaitable, Coroutine
from concurrent.futures import Executor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from node.ingest.root.found import Found
from node.ingest.root.group import Group
from node.ingest.root.live import LiveStreams
from node.ingest.root.overwrites import Overwrites
from node.ingest.root.preexisting import PreexistingFiles
from node.ingest.root.source_sync import SourceSync
from node.ingest.root.watcher import Watcher
from node.sqlite.reset_detection import ResetCheck
from protocol.effects import Answer, Report
from protocol.errors import Reason
from protocol.events import Event
from protocol.fleet import Fleet
from protocol.log_events import LogEvent
from protocol.values import Digest, NodeId
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.ingest import Accepted
from storage.manifest.manifest import Manifest


@dataclass(frozen=True, slots=True)
class Ingested:
    """A file, directory or snapshot that is in the blob store and ready to be posted to the core."""

    accepted: Accepted
    reset: ResetCheck = field(default_factory=ResetCheck)
    meta: tuple[tuple[str, str | int], ...] = ()
    saved_ns: int = 0  # when a checkpoint directory was saved; 0 means its mtime
    target: str = ""  # of a symlink, relative to the root


class IngestContext(Protocol):
    node: NodeId
    root: Path
    blobstore: BlobStore
    manifest: Manifest
    threads: Executor
    watcher: Watcher | None
    live: LiveStreams
    group: Group
    overwrites: Overwrites
    preexisting: PreexistingFiles
    sources: SourceSync
    stopping: bool
    writing: asyncio.Event

    @property
    def started_watcher(self) -> Watcher: ...

    def fleet(self) -> Fleet: ...

    def post(self, event: Event, /) -> None: ...

    def request(self) -> tuple[int, asyncio.Future[Answer]]: ...

    def report(self, report: Report, /) -> None: ...

    def recorded_as(self, name: str, /) -> str:
        """Return the name under which the core records this node's whole files of a name."""

    def is_durable(self, digest: Digest, /) -> bool: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> None: ...

    def is_known(self, path: str, status: os.stat_result) -> bool: ...

    def gone(self, path: Path) -> None: ...

    def report_once(self, path: str, level: str, event: LogEvent, why: Reason) -> None: ...

    def is_new(self, name: str, found: Found, accepted: Accepted) -> bool: ...

    async def wait_for_space(self) -> None: ...

    def committed(self) -> Awaitable[None]: ...

    def put(self, name: str, taken: Ingested, known: bool) -> None: ...
