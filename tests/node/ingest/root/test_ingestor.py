"""Tests how the ingestor turns found files into puts, in batches."""

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from node.ingest.root import ingestor, unprotected
from node.ingest.root.found import Found
from node.ingest.root.gathering import TOGETHER_MAX
from node.ingest.root.ingestor import Ingestor
from protocol.effects import Answer, Inline, PrivateCopy, Publication, Report
from protocol.events import Event, Put, Withdrawn
from protocol.fleet import Fleet, Host, Kind, Routing
from protocol.names import held_path
from protocol.values import OPEN_MARK, Place, Record
from storage.blobstore import claims
from storage.blobstore.ingest import INLINE_BYTES_MAX, Accepted
from tests.support.components import ingestors
from tests.support.components.ingestors import ingestor_on
from tests.support.components.net import run, until
from tests.support.core.cores import place
from tests.support.disks.blobstores import Bench

FLEET = Fleet(
    "test", Routing(settle_seconds=0.05, auto_sync_interval_seconds=600), (Kind("checkpoint", paths=("runs/**/*",)),)
)
FILES = 3 * TOGETHER_MAX


class Empty:
    """An empty manifest."""

    def __init__(self) -> None:
        self.queries = SimpleNamespace(places=self._places)
        self.thread_catalog = SimpleNamespace(stats_at=lambda paths: ())

    def scanned(self) -> bool:
        return False

    async def set_scanned(self) -> None:
        return None

    def fact(self, key: str) -> str | None:
        return None

    async def set_fact(self, key: str, value: str | None) -> None:
        return None

    def place(self, path: str) -> Place | None:
        return None

    def places_at(self, paths: object) -> dict[str, Place]:
        return {}

    def versions(self, name: str) -> Sequence[Record]:
        return ()

    async def _places(self, after: str, limit: int) -> list[Place]:
        return []


class Counting(ThreadPoolExecutor):
    """An executor that counts its calls."""

    def __init__(self) -> None:
        super().__init__(2)
        self.hops = 0

    def submit(self, call: Callable[..., Any], /, *args: Any, **more: Any) -> Future[Any]:
        self.hops += 1
        return super().submit(call, *args, **more)


@pytest.mark.costly
def test_small_files_are_batched_and_one_failure_does_not_block_the_others(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    for number in range(FILES):
        bench.write(f"runs/{number % 7}/{number}", b"%d" % number)
    bench.write("runs/0/odd", b"odd" * INLINE_BYTES_MAX)
    bench.write("runs/1/large", bytes(INLINE_BYTES_MAX + 1))
    accept_file = bench.blobstore.accept_file

    def accepted(relpath: str, *args: Any, **more: Any) -> Accepted:
        if relpath.endswith("odd"):
            raise KeyError("nobody expected this")
        return accept_file(relpath, *args, **more)

    bench.blobstore.accept_file = accepted  # type: ignore[method-assign]
    events: list[Event] = []
    reports: list[Report] = []

    async def story() -> None:
        answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        with Counting() as threads:
            taking = ingestor_on(
                bench, lambda: FLEET, Empty(), threads, events.append, reports.append, lambda: (1, answer)
            )
            await taking.start()
            try:
                await until(lambda: len(puts()) == FILES + 1 and len(reports) == 1, "all but the odd one to be put")
                assert taking.watcher is not None
                unprotected = (await taking.watcher.unprotected.now()).groups
                assert "was not accepted: KeyError: 'nobody expected this'" in [group.why for group in unprotected]
            finally:
                await taking.stop()
            assert threads.hops < FILES // 4

    def puts() -> dict[str, Put]:
        return {event.name: event for event in events if isinstance(event, Put)}

    run(story)
    assert all(puts()[f"checkpoint/runs/{n % 7}/{n}"].source == Inline(b"%d" % n) for n in range(FILES))
    assert isinstance(puts()["checkpoint/runs/1/large"].source, PrivateCopy)
    assert reports == [
        Report("error", "fault", "runs/0/odd was not accepted: KeyError: 'nobody expected this'"),
    ]


def test_a_file_from_after_2262_is_refused_with_advice_and_blocks_no_other(tmp_path: Path) -> None:
    node = ingestors.Node(tmp_path, "here", ingestors.FLEET)
    for name in ("odd", "plain"):
        node.bench.write(f"runs/{name}", name.encode())
    os.utime(node.bench.root / "runs/odd", (10**10, 10**10))
    node.live("run/runs/plain", until_then=lambda: node.ingestor.troubles)
    assert list(node.puts) == ["run/runs/plain"]
    assert "`touch` it" in node.ingestor.troubles["runs/odd"]


@pytest.mark.costly
def test_a_file_that_only_a_dead_peer_recorded_is_ingested_as_preexisting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ingestor, "RECORD_WAIT_SECONDS", 0.0)
    group = replace(ingestors.FLEET, hosts={name: Host(name, nfs_group="b") for name in ("b", "c")})
    survivor, dead = (ingestors.Node(tmp_path, name, group, shared=True) for name in ("b", "c"))
    survivor.live()  # so that the file is new to this node
    dead.old("runs/best")
    dead.live("run/runs/best")
    accepted = dead.puts["run/runs/best"].place
    assert accepted is not None
    dead.bench.blobstore.recorded(accepted)
    for claim in dead.bench.store.claims.iterdir():
        os.utime(claim, (ingestors.LONG_AGO, ingestors.LONG_AGO))
    survivor.live("run/runs/best")
    assert not survivor.puts["run/runs/best"].known


@pytest.mark.parametrize("has_record", [True, False])
def test_a_closed_log_is_recorded_again_only_if_our_open_copy_outranks_a_peers_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_record: bool
) -> None:
    """Without the peer's record, this node may lack newer versions too, and must not supersede them."""
    name = "run/runs/play.jsonl"
    group = replace(ingestors.FLEET, hosts={each: Host(each, nfs_group="b") for each in ("b", "c")})
    slow, peer = (ingestors.Node(tmp_path, each, group, shared=True) for each in ("b", "c"))
    peer.old("runs/play.jsonl", b"1\n2\n")
    peer.live(name)
    peer.bench.blobstore.recorded(peer.puts[name].place)
    (closed,) = peer.memory.records[name]
    open_copy = replace(closed, hlc=closed.hlc + 1, origin="b", digest=bytes(range(32)), size=2, meta=(OPEN_MARK,))
    slow.memory.records[name] = [open_copy, closed] if has_record else [open_copy]
    postponed: list[Found] = []
    monkeypatch.setattr(Ingestor, "_again", lambda self, found, seconds: postponed.append(found))
    slow.live(known=False, until_then=lambda: slow.puts or postponed)
    assert [put.known for put in slow.puts.values()] == ([True] if has_record else [])


def test_a_file_that_a_peer_has_claimed_is_listed_as_waiting_even_in_a_burst(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unprotected, "BLOCKED_MAX", 0)
    monkeypatch.setattr(unprotected, "INGESTING_SECONDS", 0.0)
    group = replace(ingestors.FLEET, hosts={name: Host(name, nfs_group="b") for name in ("b", "c")})
    node, peer = (ingestors.Node(tmp_path, name, group, shared=True) for name in ("b", "c"))
    peer.bench.write("runs/best", b"new")
    peer.bench.blobstore.accept_file("runs/best")

    def listed() -> list[tuple[str, str]]:
        return [(each.example, each.reason) for each in node.ingestor.watcher.unprotected.groups]

    node.live(until_then=listed)
    assert (listed(), node.puts) == ([("runs/best", "waiting")], {})


def test_a_file_from_the_future_is_taken_over_from_a_peer_that_died(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(claims, "CLAIM_TIMEOUT_SECONDS", 0.0)
    group = replace(ingestors.FLEET, hosts={name: Host(name, nfs_group="b") for name in ("b", "c")})
    survivor, dead = (ingestors.Node(tmp_path, name, group, shared=True) for name in ("b", "c"))
    dead.bench.write("runs/best", b"new")
    tomorrow = time.time() + 86_400
    os.utime(dead.root / "runs/best", (tomorrow, tomorrow))
    dead.bench.blobstore.accept_file("runs/best")

    survivor.live(until_then=lambda: survivor.puts)
    assert list(survivor.puts) == ["run/runs/best"]


def idle(bench: Bench, events: list[Event], threads: ThreadPoolExecutor) -> Ingestor:
    """Return an ingestor without a watcher, which the test drives directly."""
    answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
    return ingestor_on(bench, lambda: FLEET, Empty(), threads, events.append, lambda report: None, lambda: (1, answer))


@pytest.mark.parametrize(
    ("again", "stays"),
    [
        ({}, False),
        ({"live": False}, False),
        ({"size_bytes": 4}, True),
        ({"is_open": True}, True),
        ({"kind": "model"}, True),
    ],
)
def test_a_file_reported_again_during_ingestion_is_ingested_once(
    tmp_path: Path, again: dict[str, Any], stays: bool
) -> None:
    bench, events = Bench(tmp_path), list[Event]()
    status = bench.write("runs/a", b"abc").stat()
    found = Found("checkpoint", "runs/a", status.st_dev, status.st_ino, 3, status.st_mtime_ns, 0o644, live=True)

    async def story() -> None:
        with ThreadPoolExecutor(1) as threads:
            taking = idle(bench, events, threads)
            taking.watcher = Mock(caught_up=AsyncMock())
            taking.queue["runs/a"] = replace(found, **again)
            await taking._finish(await taking._accept([found]))
            assert list(taking.queue) == ["runs/a"] * stays

    run(story)
    assert [type(event) for event in events] == [Put]


@pytest.mark.parametrize("size", [3, 2 * INLINE_BYTES_MAX])
def test_a_file_that_a_scan_finds_before_its_commit_is_ingested_once(tmp_path: Path, size: int) -> None:
    bench, events = Bench(tmp_path), list[Event]()
    bench.write("runs/a", bytes(size))

    def puts() -> list[Put]:
        return [event for event in events if isinstance(event, Put)]

    async def story() -> None:
        commit = asyncio.Event()
        with ThreadPoolExecutor(1) as threads:
            taking = idle(bench, events, threads)
            taking.committed = commit.wait  # type: ignore[assignment]
            await taking.start()
            try:
                await until(puts, "the first put")
                assert taking.watcher is not None
                await taking.watcher.rescan()
                bench.write("runs/b", b"no file waits for another one's commit")
                await until(lambda: puts()[-1].name.endswith("b") and not taking.watcher.facts.candidates, "the other")
                bench.manifest.places.update({put.place.path: put.place for put in puts()})
                commit.set()
                await until(lambda: not (taking.queue or taking.running), "the ingestor to be idle")
            finally:
                await taking.stop()

    run(story)
    assert [put.name for put in puts()] == ["checkpoint/runs/a", "checkpoint/runs/b"]


def test_a_failed_file_is_ingested_when_it_is_reported_again(tmp_path: Path) -> None:
    bench, events = Bench(tmp_path), list[Event]()

    async def story() -> None:
        with ThreadPoolExecutor(1) as threads:
            taking = idle(bench, events, threads)
            taking.watcher = Mock(caught_up=AsyncMock())
            found = Found("checkpoint", "runs/gone", 1, 1, 3, 1, 0o644, live=True)
            taking.queue["runs/gone"] = found
            await taking._accept([found])
            assert taking.queue == {"runs/gone": found}

    run(story)
    assert events == []


@pytest.mark.costly
def test_a_deletion_reads_the_locations_below_its_path_and_few_others(tmp_path: Path) -> None:
    known = [place(f"runs/{folder}/{number:03}", number) for folder in "ab" for number in range(600)]
    events: list[Event] = []
    read: list[Place] = []

    async def places(after: str, limit: int) -> tuple[Place, ...]:
        page = [each for each in known if each.path > after][:limit]
        read.extend(page)
        return tuple(page)

    async def story() -> None:
        with Counting() as threads:
            taking = idle(Bench(tmp_path), events, threads)
            taking.manifest.queries.places = places
            await taking.missing.check_below("runs/a/007")
            assert (len(read), threads.hops) == (1, 0)
            await taking.missing.check_below("runs/a")

    run(story)
    assert [event.place for event in events] == known[:600]


def test_a_removed_hard_link_is_retracted_even_if_its_event_was_lost(tmp_path: Path) -> None:
    bench, events = Bench(tmp_path), list[Event]()
    held = Place(held_path(b"d" * 32, "here", 1), b"d" * 32, 1, 1, 1, 1)
    bench.blobstore.unlink_held(held.path)

    async def story() -> None:
        with ThreadPoolExecutor(1) as threads:
            taking = idle(bench, events, threads)
            await taking.missing.check([held])
            assert events == []  # the code that removed it normally posts the event
            await taking.missing.check([held])

    run(story)
    assert events == [Withdrawn(held, f"{held.path} was released by the agent")]


@pytest.mark.costly
def test_a_bulk_lookup_takes_no_recorded_file_or_new_replica_for_unknown(tmp_path: Path) -> None:
    node = ingestors.Node(tmp_path)
    node.live()
    for name in ("a", "b"):
        node.old(f"runs/{name}")
    node.live("run/runs/a", "run/runs/b")
    replica = node.bench.arrive(b"not committed yet")
    assert node.bench.blobstore.publish([Publication(replica, "runs/replica")]).done
    node.old("runs/new")
    node.live("run/runs/new")
    assert list(node.puts) == ["run/runs/new"]
