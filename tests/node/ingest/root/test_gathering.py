"""Small files that follow each other closely share a batch, and no other file waits."""

import asyncio
from dataclasses import replace
from itertools import accumulate
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.ingest.root.barrier import ingest_barrier
from node.ingest.root.gathering import FILE_LAG_SECONDS, Gathering
from node.ingest.root.ingestor import Ingestor
from protocol.effects import INLINE_BYTES_MAX
from protocol.fleet import Kind, Routing
from tests.support.components.ingestors import FLEET, Node
from tests.support.components.watched_folders import (  # noqa: F401 - fixtures
    Agent,
    agent_fixture,
    root_fixture,
    until,
    watching,
)


def batches(arrivals: list[float], max_lag: float = FILE_LAG_SECONDS) -> list[tuple[float, list[float]]]:
    """Return when each batch leaves, and when its files arrived."""
    gathering, left, waiting = Gathering(), [], []
    for arrival, following in zip(arrivals, [*arrivals[1:], float("inf")], strict=True):
        gathering.note_arrival(arrival, max_lag)
        waiting.append(arrival)
        due = max(arrival, gathering.due_at(waiting[0] + max_lag))
        if due < following:
            gathering.note_departure(due, waiting[0] + max_lag)
            left.append((due, waiting))
            waiting = []
    return left


@given(st.lists(st.floats(0, 1.5), min_size=1, max_size=60))
def test_no_file_waits_for_half_a_second_and_the_first_after_a_pause_does_not_wait(intervals: list[float]) -> None:
    previous = float("-inf")
    for left_at, files in batches(list(accumulate(intervals))):
        assert left_at - files[0] < 0.5
        if files[0] - previous > 1:
            assert left_at == files[0]
        previous = files[-1]


@pytest.mark.parametrize(("interval", "size"), [(0.1, 5), (0.4, 2), (0.6, 1)])
def test_a_steady_flow_leaves_in_batches_with_the_last_file_of_each(interval: float, size: int) -> None:
    steady = batches([number * interval for number in range(43)])[3:]
    assert {len(files) for _, files in steady} == {size}
    assert all(left_at == files[-1] for left_at, files in steady)


@pytest.mark.parametrize(("max_lag", "interval", "size"), [(0, 0.1, 1), (1.4, 0.1, 14), (10, 3, 4)])
def test_max_lag_sets_the_size_of_a_steady_flows_batches(max_lag: float, interval: float, size: int) -> None:
    steady = batches([number * interval for number in range(3 + 5 * size)], max_lag)[3:]
    assert {len(files) for _, files in steady} == {size}


def test_the_end_of_a_burst_hardly_waits() -> None:
    left_at, files = batches([number * 0.001 for number in range(20)])[-1]
    assert left_at - files[-1] < 0.005


def test_a_writer_that_waits_for_each_file_is_rarely_delayed() -> None:
    gathering, now, waits = Gathering(), 0.0, []
    for _ in range(40):
        gathering.note_arrival(now, FILE_LAG_SECONDS)
        deadline = now + FILE_LAG_SECONDS
        waits.append(max(0, gathering.due_at(deadline) - now))
        now += waits[-1]
        gathering.note_departure(now, deadline)
        now += 0.05
    assert sum(map(bool, waits)) == 10


class Flow:
    """Writes a file every 0.1 s of a clock that otherwise stands still, so that a wait never ends by itself."""

    def __init__(self, root: Path, agent: Agent) -> None:
        self.root, self.agent = root, agent
        self.now = 0.0

    async def write(self, watcher, path: str, size: int = 1) -> None:
        self.now += 0.1
        (self.root / "unwatched").write_bytes(bytes(size))
        (self.root / "unwatched").rename(self.root / path)
        await watcher.handled_events()

    async def write_until_one_waits(self, watcher, size: int = 1) -> list[str]:
        paths = [f"training/{number}.npz" for number in range(5)]
        for path in paths[:-1]:
            await self.write(watcher, path, size)
            await until(lambda path=path: bool(self.agent.reports(path)))
        await self.write(watcher, paths[-1], size)
        return paths


@pytest.mark.parametrize("ending", ["scan", "look", "model", "time"])
def test_a_barrier_or_a_file_of_another_kind_ends_the_wait(root: Path, agent: Agent, ending: str) -> None:
    async def scenario() -> None:
        flow = Flow(root, agent)
        async with watching(root, agent, clock=lambda: flow.now) as watcher:
            paths = await flow.write_until_one_waits(watcher)
            await asyncio.sleep(0.05)
            assert agent.paths() == paths[:-1]
            if ending == "scan":
                await watcher.rescan()
            elif ending == "look":
                await watcher.look_at("models/none.pth")
            elif ending == "model":
                await flow.write(watcher, "models/best.pth")
            else:
                flow.now += 0.5
            await until(lambda: bool(agent.reports(paths[-1])))

    asyncio.run(scenario())


def test_a_kind_waits_for_its_own_max_lag_unless_a_more_urgent_file_joins_it(root: Path, agent: Agent) -> None:
    async def scenario() -> None:
        flow = Flow(root, agent)
        async with watching(root, agent, clock=lambda: flow.now, max_lag_seconds={"npz": 30}) as watcher:
            await flow.write(watcher, "models/first.pth")
            await until(lambda: bool(agent.reports("models/first.pth")))
            await flow.write_until_one_waits(watcher)
            later = [f"training/later{number}.npz" for number in range(12)]
            for path in later:
                await flow.write(watcher, path)
            assert set(later) < set(watcher.candidates.gathered())

            await flow.write(watcher, "models/best.pth")
            for number in range(5):
                await flow.write(watcher, f"training/last{number}.npz")
            await until(lambda: bool(agent.reports("models/best.pth") and agent.reports(later[-1])))

    asyncio.run(scenario())


@pytest.mark.parametrize(("size", "is_final_flush"), [(INLINE_BYTES_MAX + 1, False), (1, True)])
def test_larger_files_and_those_of_a_final_flush_do_not_wait(
    root: Path, agent: Agent, size: int, is_final_flush: bool
) -> None:
    async def scenario() -> None:
        flow = Flow(root, agent)
        async with watching(root, agent, clock=lambda: flow.now, is_urgent=lambda: is_final_flush) as watcher:
            paths = await flow.write_until_one_waits(watcher, size)
            await until(lambda: len(agent.found) == len(paths))
            assert agent.paths() == paths

    asyncio.run(scenario())


def test_a_barrier_ends_the_wait_of_a_file_that_arrived_during_its_scan(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(Gathering, "due_at", lambda self, deadline: deadline)
    monkeypatch.setattr("protocol.fleet.EPHEMERAL_SYNC_INTERVAL_SECONDS", 3600)  # a periodic scan ends the wait too
    kind = Kind("npz", paths=("*.npz",), max_lag_seconds=3600)
    node = Node(tmp_path, fleet=replace(FLEET, routing=Routing(auto_sync_interval_seconds=3600), kinds=(kind,)))

    async def story(ingestor: Ingestor) -> None:
        async def scan_and_write() -> None:
            await scan()
            node.bench.write("second.npz", b"2")
            await ingestor.watcher.handled_events()
            assert ingestor.watcher.candidates.gathered() == ["second.npz"]

        node.bench.write("first.npz", b"1")
        await until(lambda: "npz/first.npz" in node.puts)
        scan = ingestor.watcher.rescan
        monkeypatch.setattr(ingestor.watcher, "rescan", scan_and_write)
        assert not await ingest_barrier(ingestor, asyncio.get_running_loop().time() + 20)
        assert "npz/second.npz" in node.puts

    node.play(story)
