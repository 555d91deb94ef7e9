"""Reads the unverified bytes of a damaged part. A restore takes the files from them that match their own hashes."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from node.agent.agent import Agent
from node.api.downloads import Blocks
from protocol.chunks import CHUNK_BYTES
from protocol.errors import SporeError
from protocol.values import Record
from storage.blobstore.remains import open_remains


async def remains_of(agent: Agent, record: Record) -> Blocks:
    """Yield what this node's root has of a part, or else one of its buckets. That may be nothing."""
    file = await asyncio.to_thread(open_remains, agent.store.own, record.digest)
    if file is not None:
        with file, suppress(OSError):
            while block := await asyncio.to_thread(file.read, CHUNK_BYTES):
                yield block
        return
    for uploads in agent.external.buckets.taking(record):
        with suppress(SporeError):
            async for block in uploads.streams.remains(record):
                yield block
            return
