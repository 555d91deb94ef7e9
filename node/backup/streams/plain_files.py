"""Backs up a live database or log as a plain file too, so that it can be used without spore.

The file is assembled from one snapshot, and stored like an ordinary version with that snapshot's timestamp.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from node.backup.contents import CheckedBytes, NoBytesError, OpenFile
from node.base.host.deadlines import seconds_until
from node.replicas.live import marks
from protocol.chunks import Hasher
from protocol.names import called
from protocol.placement.backup import OPEN_SECONDS, OPEN_SECONDS_MAX
from protocol.values import Digest, Record, State
from storage.blobstore.blobs import Blob

if TYPE_CHECKING:
    from node.context.context import AgentContext


class PlainFile(NamedTuple):
    record: Record
    path: Path
    leaves: Sequence[Digest]

    def read_with(self, use: Callable[[CheckedBytes], object]) -> None:
        with self.path.open("rb", buffering=0) as file:
            use(CheckedBytes(OpenFile(file.fileno(), self.record.size), self.leaves))


class Staleness:
    """Says when a plain file is due, as for any open file: after a quiet minute, or every ten minutes."""

    def __init__(self) -> None:
        self._since = self._changed = 0.0

    def changed(self) -> None:
        self._changed = time.monotonic()
        self._since = self._since or self._changed

    def seconds_left(self) -> float | None:
        """Return the time until the next upload, or None if the file is up to date."""
        due = min(self._changed + OPEN_SECONDS, self._since + OPEN_SECONDS_MAX)
        return seconds_until(due) if self._since else None

    def clear(self) -> None:
        self._since = 0.0


def newest_paged(context: AgentContext, stream: str) -> Record | None:
    """Return the newest available snapshot of a database or log that has no ordinary version as new."""
    view = context.core.streams
    index = next((each for each in view.snapshots(stream) if marks.is_paged(each) and view.is_available(each)), None)
    newest = context.core.ctx.current(stream)
    return None if index and newest and newest.state is State.LIVE and newest.order > index.order else index


@asynccontextmanager
async def assembled(context: AgentContext, index: Record) -> AsyncIterator[PlainFile]:
    """Yield a temp file with the content of a snapshot. Raises StoreError and OSError."""
    blobstore = context.blobstore
    with ExitStack() as stack:
        blobs = []
        for record in reversed(context.core.streams.whole(index) or ()):  # the newest are pruned first
            blob = await asyncio.to_thread(blobstore.open_blob, record.digest)
            if blob is None:
                why = await context.want(record)
                blob = await asyncio.to_thread(_open_fetched, context, record)
                if blob is None:
                    raise NoBytesError(why or f"a segment of {called(index.name)} was retired before it was read")
            blobs.append(stack.enter_context(closing(blob)))
        plain = await asyncio.to_thread(_write, context, index, blobs)
    try:
        yield plain
    finally:
        context.close_later(partial(plain.path.unlink, missing_ok=True))


def _open_fetched(context: AgentContext, record: Record) -> Blob | None:
    blob = context.blobstore.open_stored_or_staged(record)
    context.blobstore.forget_staged(record)
    return blob


def _write(context: AgentContext, index: Record, blobs: list[Blob]) -> PlainFile:
    from storage.segments.assembly import Assembly

    assembly, hasher = Assembly(blobs), Hasher()
    path = context.blobstore.temp_file(assembly.size)
    try:
        with path.open("xb") as file:
            for block in assembly.blocks():
                hasher.update(block)
                file.write(block)
    except BaseException:
        path.unlink(missing_ok=True)
        raise
    digest, plain, leaves = hasher.finish()
    record = Record(called(index.name), index.hlc, index.origin, digest, plain, assembly.size, marks.mode_of(index))
    return PlainFile(record, path, leaves)
