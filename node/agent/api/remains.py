"""Reads the unverified bytes of a damaged part. A restore takes the files from them that match their own hashes."""

import asyncio
from functools import partial

from node.agent.agent import Agent
from node.agent.api.downloads import Blocks
from node.base.ipc.errors import ApiError
from node.peers.content.holder_reads import ChunkLists
from protocol.errors import Code, SporeError, reason_of
from protocol.values import Record


async def remains_of(agent: Agent, record: Record) -> Blocks:
    """Yield what is left of a part in this node's root, on a former holder, or in a bucket. That may be nothing."""
    holders = {held.node for held in agent.core.ctx.catalog.statements(record.digest)} - {agent.node}
    reads = agent.transfers.holder_reads(ChunkLists())
    readers = [partial(agent.blobstore.remains, record.digest)]
    readers += [partial(reads.remains, record, node) for node in sorted(holders) if agent.core.members.is_alive(node)]
    for read in readers:
        offset = 0
        while offset < record.size and (block := await asyncio.to_thread(read, offset)):
            offset += len(block)
            yield block
        if offset:
            return
    for uploads in agent.external.buckets.taking(record):
        try:
            async for block in uploads.streams.remains(record):
                yield block
            return
        except SporeError as error:
            if error.code is Code.BUCKET_UNAVAILABLE and uploads.has(record):  # that says nothing about the part
                raise ApiError(reason_of(error)) from error
