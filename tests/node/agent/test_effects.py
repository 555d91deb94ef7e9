"""One peer's requests neither fill the agent's memory nor delay another peer."""

import asyncio
from collections.abc import Coroutine
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, MagicMock

from node.agent.agent import Agent
from protocol.effects import ComparePrints, Reserve, Unlink
from protocol.messages import BUSY, Message, Prints, with_room
from protocol.values import NodeId, OfferItem, Place, Rows
from storage.blobstore.disk_space import DiskLimits, DiskSpace, DiskUsage
from tests.support.components.executors import executor_of
from tests.support.core.cores import record

PAGES = 50


class SlowPeers:
    """A fake manifest and sessions. Each page lacks one row, and no peer reads rows until `read` is set."""

    def __init__(self) -> None:
        self.read = asyncio.Event()
        self.compared: list[int] = []
        self.sent: list[NodeId] = []
        self.tasks: list[asyncio.Future[None]] = []
        manifest = SimpleNamespace(set_diff=self)
        self.connected = {"beta", "gamma"}
        core = SimpleNamespace(members=SimpleNamespace(sessions=self.connected))
        agent = SimpleNamespace(manifest=manifest, sessions=self, core=core, spawn=self.spawn)
        self.executor = executor_of(cast(Agent, agent))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self.tasks.append(asyncio.ensure_future(work))

    async def compare(self, prints: Prints) -> tuple[Rows, tuple[int, ...]]:
        self.compared.append(prints.first)
        return Rows((record("npz/a", prints.first + 1),)), ()

    async def send_waiting(self, peer: NodeId, message: Message) -> bool:
        await self.read.wait()
        self.sent.append(peer)
        return True


async def settled() -> None:
    for _ in range(10 * PAGES):
        await asyncio.sleep(0)


def test_one_fingerprint_page_per_peer_is_compared_at_a_time() -> None:
    """Comparing all of a new node's pages at once would keep half of the manifest in memory."""

    async def body() -> None:
        peers = SlowPeers()
        for first in range(PAGES):
            peers.executor.perform(ComparePrints("beta", Prints(first, first + 1, (5, 6))))
        await settled()
        assert peers.compared == [0]
        peers.executor.perform(ComparePrints("gamma", Prints(PAGES, PAGES + 1, ())))
        await settled()
        assert peers.compared == [0, PAGES]
        peers.read.set()
        await asyncio.gather(*peers.tasks)
        assert sorted(peers.compared) == list(range(PAGES + 1))
        assert len(peers.sent) == PAGES + 1

    asyncio.run(body())


def test_pages_of_a_disconnected_peer_are_not_compared() -> None:
    async def body() -> None:
        peers = SlowPeers()
        for first in range(PAGES):
            peers.executor.perform(ComparePrints("beta", Prints(first, first + 1, ())))
        await settled()
        peers.connected.remove("beta")
        peers.read.set()
        await asyncio.gather(*peers.tasks)
        assert peers.compared == [0]

    asyncio.run(body())


def test_the_parts_that_one_commit_drops_are_unlinked_together() -> None:
    parts = [record(f"spore-part/watch/run/{0:016x}/{number:08x}", 1) for number in range(100)]
    calls: list[list[object]] = []

    def unlink(places: object, dropped: list[Any], borrowed: object) -> tuple[str, ...]:
        calls.append([each.record for each in dropped])
        return ()

    async def body() -> None:
        agent = SimpleNamespace(
            manifest=SimpleNamespace(versions=lambda name: ()),
            blobstore=SimpleNamespace(unlink=unlink),
            in_thread=asyncio.to_thread,
            spawn=asyncio.ensure_future,
            unlinking=set(),
        )
        executor = executor_of(cast(Agent, agent))
        for part in parts:
            executor.perform(Unlink((), (part,)))
        await asyncio.gather(*agent.unlinking)

    asyncio.run(body())
    assert sorted(calls, key=len) == [parts[64:], parts[:64]]


def test_a_part_is_not_refused_for_bytes_that_may_be_counted_twice() -> None:
    part = record(f"spore-part/watch/run/{0:016x}/{0:08x}", 1)
    refusals = (with_room("full", part.size - 100), with_room("full", part.size - 101))

    async def body() -> None:
        agent = MagicMock(node="alpha", unlinking=set(), spawn=SlowPeers().spawn, held_bytes=0, overcounted_bytes=100)
        agent.in_thread = AsyncMock(return_value=SimpleNamespace(missing=((), ()), refused=refusals))
        executor_of(agent).perform(Reserve("beta", 7, (OfferItem(part), OfferItem(part))))
        await settled()
        assert [call.args[0].refused for call in agent.post.call_args_list] == [(BUSY, refusals[1])]

    asyncio.run(body())


def test_an_offer_is_not_refused_for_space_that_is_being_freed() -> None:
    async def body() -> None:
        unlinked = asyncio.get_running_loop().create_future()
        agent = MagicMock(node="alpha", unlinking={unlinked}, spawn=SlowPeers().spawn)
        agent.in_thread = AsyncMock(
            side_effect=lambda *_: SimpleNamespace(missing=((),), refused=("" if unlinked.done() else "full",))
        )
        executor_of(agent).perform(Reserve("beta", 7, (MagicMock(),)))
        await settled()
        unlinked.set_result(None)
        await settled()
        assert [call.args[0].refused for call in agent.post.call_args_list] == [("",)]

    asyncio.run(body())


def test_an_evicted_replica_stops_counting_although_a_recount_ends_meanwhile() -> None:
    replica = Place("peers/beta/model", b"1" * 32, 0, 0, 3_000, 0, published=True)

    async def body() -> None:
        agent = MagicMock(unlinking=set(), spawn=asyncio.ensure_future, held_bytes=0, unlinked_bytes=0)
        agent.space = DiskSpace(DiskLimits(), lambda: DiskUsage(0, 10**12), lambda: agent.held_bytes)
        agent.space.published({replica.digest: replica.size})

        async def in_thread(work, *arguments):
            result = work(*arguments)
            if not agent.unlinked_bytes:  # otherwise the recount notices the eviction, and is repeated
                agent.held_bytes = replica.size
                agent.space.counted([replica.digest])
            return result

        agent.in_thread = in_thread
        executor = executor_of(agent)
        executor.perform(Unlink((replica,), replicas=(replica.digest,)))
        await asyncio.gather(*agent.unlinking)
        assert agent.space.state().held_bytes == 0

    asyncio.run(body())
