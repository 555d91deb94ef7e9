"""A real agent commits snapshots with more parts than it handles in one batch of events."""

import asyncio

import pytest

from node.agent.agent import Agent
from node.cli.demo.local_fleet import LocalFleet
from node.peers.pki.load_node import load_node
from node.streams.writer import EVENTS_AT_ONCE, StreamWriter
from tests.support.clusters.agents import ROUTING
from tests.support.components.net import run


@pytest.mark.costly
def test_the_next_attempt_and_a_copy_have_every_part_of_a_save_of_hundreds(tmp_path):
    fleet = LocalFleet(tmp_path, {"a": {}}, ROUTING)
    fleet.prepare()

    async def commit_three_times(agent):
        def accepted(content):
            return agent.blobstore.accept_bytes(content, 0o600)

        parts = [accepted(b"shard %d" % rank) for rank in range(EVENTS_AT_ONCE + 1)]
        digests = [part.digest for part in parts]
        first = StreamWriter(agent, "watch/run7", None)
        await asyncio.gather(*map(first.add, parts))
        parent = await first.commit(accepted(b"first index"), digests)
        resumed = await StreamWriter(agent, "watch/run7", parent).commit(accepted(b"second index"), digests)
        records = agent.core.streams.whole(resumed)[:-1]
        copy = await StreamWriter(agent, "watch/copy", None).commit_copy(records, b"third index", 0o600, ())
        for index in (resumed, copy):
            assert {record.digest for record in agent.core.streams.whole(index)} == {*digests, index.digest}

    async def body():
        agent = Agent(fleet.nodes["a"].folder, *load_node(fleet.nodes["a"].folder), {}, lambda report: None)
        try:
            await agent.start()
            await commit_three_times(agent)
        finally:
            await agent.stop()

    run(body)
