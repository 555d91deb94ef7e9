"""A crash around a commit leaves no stored file without a location, and a rollback of the root deletes none."""

import asyncio
import errno
import os
import threading
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from node.agent.agent import Agent
from node.agent.recovery import catalog
from node.agent.recovery.leftovers import ARRIVALS, DEPARTURES
from node.agent.verifier.root import unknown_content
from node.cli.demo.local_fleet import LocalFleet
from node.peers.pki.load_node import load_node
from protocol.effects import Publication
from protocol.values import Batch, Holding, Rows
from tests.support.clusters.agents import ROUTING
from tests.support.disks.blobstores import record_of

pytestmark = pytest.mark.costly

CONTENT = b"an index"
RECORD = record_of(CONTENT)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(catalog, "APPEND_SECONDS_MAX", None)
    monkeypatch.setattr(catalog, "ANNOUNCE_SECONDS_MAX", None)
    fleet = LocalFleet(tmp_path, {"a": {}}, ROUTING)
    fleet.prepare()
    return fleet.nodes["a"].folder


@asynccontextmanager
async def recovered(folder: Path):
    """Yield an agent that has recovered its storage, and runs no background task."""
    agent = Agent(folder, *load_node(folder), {}, lambda report: None)
    try:
        await agent._open_storage()
        await agent.catalog._rewrite()
        yield agent
    finally:
        await agent.stop()


async def publish(agent: Agent):
    await agent.manifest.apply([Batch(Rows((RECORD,)))])
    agent.blobstore._staging.arrive_small([(RECORD, CONTENT)], strict=True)
    return agent.blobstore.publish([Publication(RECORD, None)]).done[0][1]


def test_a_published_file_gets_its_location_before_its_record_can_be_retired(folder: Path) -> None:
    async def body() -> None:
        async with recovered(folder) as agent:
            place = await publish(agent)
        async with recovered(folder) as agent:
            assert agent.manifest.places(RECORD.digest) == (place,)
            assert [holding.present for holding in agent.manifest.holdings(RECORD.digest)] == [True]

    asyncio.run(body())


@pytest.mark.parametrize(
    ("steps", "is_kept", "is_unknown"),
    [
        ("prepare commit", False, False),
        ("switch prepare commit", False, False),  # during a rewrite of the journal
        ("prepare", True, False),
        ("commit", True, True),  # the root was rolled back
        ("prepare list commit", True, True),  # the same, to a time when it had the file again
    ],
)
def test_a_removal_that_the_journal_has_missed(folder: Path, steps: str, is_kept: bool, is_unknown: bool) -> None:
    async def body() -> None:
        async with recovered(folder) as agent:
            place = await publish(agent)
            arrival = [Batch(Rows(holdings=(Holding("a", agent.store.uuid, RECORD.digest, 1),)), (place,))]
            removal = [Batch(forget_records=(RECORD.key,), forget_places=(place.path,))]
            await agent.manifest.apply(arrival)
            await agent.catalog.describe(arrival)
            if "switch" in steps:
                later = Holding("a", agent.store.uuid, RECORD.digest, 1 << 50)
                await agent.manifest.apply([Batch(Rows(holdings=(later,)))])
                with patch.object(agent.catalog, "_delete", side_effect=OSError), suppress(OSError):
                    await agent.catalog._rewrite()
            if "prepare" in steps:
                await Agent._prepare_commit(AsyncMock(catalog=agent.catalog), removal)
            if "list" in steps:
                await agent.catalog.describe(arrival)
            if "commit" in steps:
                await agent.manifest.apply(removal)
        async with recovered(folder) as agent:
            assert (agent.store.root / place.path).exists() == is_kept
            assert bool(unknown_content(agent)) == is_unknown

    asyncio.run(body())


@pytest.mark.parametrize("disk", ["works", "hangs", "fails"])
def test_a_power_cut_after_a_removal_leaves_no_unknown_file(folder: Path, disk: str, monkeypatch) -> None:
    async def body() -> None:
        synced: dict[Path, bytes] = {}
        released = threading.Event()

        def fdatasync(fd: int) -> None:
            if disk == "hangs":
                released.wait()
            elif disk == "fails":
                raise OSError(errno.EIO, "the disk fails")
            else:
                path = Path(f"/proc/self/fd/{fd}").readlink()
                synced[path] = path.read_bytes()

        async with recovered(folder) as agent:
            place = await publish(agent)
            arrival = [Batch(Rows(holdings=(Holding("a", agent.store.uuid, RECORD.digest, 1),)), (place,))]
            removal = [Batch(forget_records=(RECORD.key,), forget_places=(place.path,))]
            await agent.manifest.apply(arrival)
            await agent.catalog.describe(arrival)
            synced.update((path, path.read_bytes()) for path in (agent.store.root / ".spore/catalog").iterdir())
            monkeypatch.setattr(agent.catalog._files, "fdatasync", fdatasync)
            monkeypatch.setattr(catalog, "ANNOUNCE_SECONDS_MAX", 0.01 if disk == "hangs" else None)
            await agent.catalog.announce(removal)
            await agent.manifest.apply(removal)
            assert (folder / DEPARTURES).exists() == (disk != "works")
        released.set()
        for path, content in synced.items():
            path.write_bytes(content)
        async with recovered(folder) as agent:
            assert not unknown_content(agent)

    asyncio.run(body())


@pytest.mark.parametrize("source", ["ingested", "received"])
def test_a_power_cut_before_the_first_record_leaves_no_unknown_file(folder: Path, source: str, monkeypatch) -> None:
    async def body() -> None:
        synced = {folder / ARRIVALS: b""}

        def fdatasync(fd: int) -> None:
            path = Path(f"/proc/self/fd/{fd}").readlink()
            if path in synced:
                synced[path] = path.read_bytes()

        monkeypatch.setattr(os, "fdatasync", fdatasync)
        async with recovered(folder) as agent:
            if source == "ingested":
                agent.blobstore.accept_as_file(CONTENT, 0o600)
            else:
                agent.blobstore._staging.arrive_small([(RECORD, CONTENT)], strict=True)
                assert agent.blobstore.publish([Publication(RECORD, None)]).done
        for path, content in synced.items():
            path.write_bytes(content)
        async with recovered(folder) as agent:
            assert not unknown_content(agent)

    asyncio.run(body())
