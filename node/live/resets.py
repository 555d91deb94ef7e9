"""Keeps the last snapshot of a recreated database as the stream `NAME~<its time>`. No bytes are copied or sent."""

from __future__ import annotations

from node.live import marks
from node.runtime.context import AgentContext
from node.streams.writer import StreamError, StreamWriter, ask_all
from protocol.composites import AFTER, NEEDS
from protocol.errors import Code, Reason
from protocol.names import called, name_apart
from protocol.replication.lineage import LINEAGE, NOTE
from protocol.values import ROTATED_MARK, STAND_IN, Record, text_in
from storage.segments.format import Description, trailer

_OF_THE_RECORD = (AFTER, NEEDS, STAND_IN, LINEAGE, NOTE, ROTATED_MARK[0], marks.LARGE_MARK[0])


async def keep_apart(context: AgentContext, index: Record, label: str) -> Record:
    """Record a snapshot's segments under a new name, and return the index there. Raises StreamError and others."""
    name, records = called(index.name), context.core.streams.whole(index)
    if records is None:
        raise StreamError(Reason(Code.NOT_FOUND, f"the last snapshot of {name} before its reset is no longer kept"))
    writer = StreamWriter(context, name_apart(name, label), None)
    await ask_all(context, writer.state.take_over(records))
    # The sequence 0 puts this empty segment first, so the old index still describes the file.
    empty = trailer(Description(text_in(index.meta, marks.CONTENT), 4096, 0, 0, checksum=index.hlc), [], b"")
    meta = tuple(item for item in index.meta if item[0] not in _OF_THE_RECORD)
    content = await context.in_thread(context.blobstore.accept_bytes, empty)
    kept = await writer.commit(content, [record.digest for record in records], meta)
    await writer.prune(lambda snapshots: snapshots, ended=True)
    return kept
