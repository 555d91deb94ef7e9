"""Runs one node's ingestor over a real root, across any number of agent restarts. A list of puts replaces the core."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from node.ingest.root.group import Group
from node.ingest.root.ingestor import Ingestor
from node.ingest.root.rechecks import keeps_as_written
from node.ingest.root.wall_clock import SteadyClock
from protocol.effects import Answer, Report
from protocol.events import Event, Put, RootKnown, Withdrawn
from protocol.fleet import Fleet, Kind, Routing
from protocol.shared_roots.group import name_under
from protocol.values import MODIFIED, Digest, Place, Record
from storage.manifest.manifest import Manifest
from tests.support.components.net import run, until
from tests.support.components.no_streams import NoStreams
from tests.support.disks.blobstores import Bench

FLEET = Fleet(
    "test",
    Routing(settle_seconds=0.05, auto_sync_interval_seconds=0.3),
    (Kind("run", paths=("runs/**",)), Kind("game", paths=("games/*.db",), snapshot="sqlite", namespace="node")),
)
FOLDERS = Fleet("test", FLEET.routing)  # with the default kinds
LONG_AGO = time.time() - 1000


@dataclass
class Memory:
    """A manifest that outlives its agents."""

    facts: dict[str, str | None] = field(default_factory=dict)
    places: dict[str, Place] = field(default_factory=dict)
    records: dict[str, list[Record]] = field(default_factory=dict)  # by name, the newest first
    queries: SimpleNamespace = field(
        default_factory=lambda: SimpleNamespace(places=_no_places, users_places=_no_places)
    )
    boot: int = 2

    @property
    def thread_catalog(self) -> Memory:
        return self

    def sketch(self) -> SimpleNamespace:
        return SimpleNamespace(fold=lambda: (sum(map(len, self.records.values())), 0))

    def placed_in(self, folder: str) -> set[str]:
        return set()

    def below(self, prefix: str, limit: int) -> list[Record]:
        return [records[0] for name, records in list(self.records.items()) if name.startswith(f"{prefix}/")][:limit]

    def scanned(self) -> bool:
        return self.facts.get("scanned") == "1"

    async def set_scanned(self) -> None:
        self.facts["scanned"] = "1"

    def fact(self, key: str) -> str | None:
        return self.facts.get(key)

    async def set_fact(self, key: str, value: str | None) -> None:
        self.facts[key] = value

    def place(self, path: str) -> Place | None:
        return self.places.get(path)

    def places_at(self, paths: Collection[str]) -> dict[str, Place]:
        return {path: self.places[path] for path in paths if path in self.places}

    def stats_at(self, paths: Sequence[str]) -> set[tuple[str, int, int, int]]:
        return {(p.path, p.inode, p.size, p.mtime_ns) for path in paths if (p := self.places.get(path))}

    def versions(self, name: str) -> Sequence[Record]:
        return self.records.get(name, ())

    def holdings(self, digest: Digest) -> tuple[()]:
        return ()

    def sharers(self, digest: Digest) -> list[Record]:
        return [record for records in self.records.values() for record in records if record.digest == digest]


async def _no_places(after: str, limit: int) -> list[Place]:
    return []


def ingestor_on(
    bench: Bench, fleet, manifest, threads, post, report, request, is_durable=lambda digest: True
) -> Ingestor:
    """Return an ingestor without a core or streams, and let it answer the questions of the bench's blob store."""
    node = bench.store.node
    ingestor = Ingestor(
        *(node, bench.root, fleet, bench.blobstore, cast(Manifest, manifest), threads, post, report),
        space=lambda: True,
        request=request,
        is_durable=is_durable,
        committed=lambda: asyncio.sleep(0),
        clock=SteadyClock(),
        recorded_as=lambda name: name,
        rank_alias=lambda name, digest, leaves: (),
        on_event=lambda event: None,
        propagating_folders=set,
        live=NoStreams(),
        group=Group(bench.store, fleet, partial(name_under, node), is_alive=lambda node: True),
    )
    bench.awaits_version = ingestor.awaits_version
    bench.keeps_as_written = partial(keeps_as_written, ingestor)
    bench.space.budget.is_final_flush = lambda: ingestor.databases.is_final_flush
    return ingestor


class Node:
    """One node and its root. Each call of `live` is one run of its agent, and records all puts."""

    def __init__(self, folder: Path, name: str = "here", fleet: Fleet = FLEET, shared: bool = False) -> None:
        self.name, self.fleet = name, fleet
        self.bench = Bench(folder, node=name, shared=shared)
        self.root = self.bench.root
        self.memory = Memory()
        self.withdrawn: list[str] = []
        self.troubles: dict[str, str] = {}  # database failures at the end of the last run
        self.puts: dict[str, Put] = {}
        self.reports: list[Report] = []
        self.root_known = 0
        self.is_durable: Callable[[Digest], bool] = lambda digest: True
        self.ingestor: Ingestor | None = None  # of the current run

    def lacks(self, folder: str) -> str:
        """Return why the ingestor considers a directory incomplete."""
        return self.ingestor.folders.incomplete().get(folder, "") if self.ingestor is not None else ""

    def old(self, path: str, content: bytes = b"old") -> Path:
        written = self.bench.write(path, content)
        os.utime(written, (LONG_AGO, LONG_AGO))
        return written

    def live(
        self, *wanted: str, known: bool = True, trouble: str = "", until_then: Callable[[], bool] = lambda: True
    ) -> None:
        """Run until these names are put and the first scan has ended. Also wait for `RootKnown` unless `known` is
        False, for a failure of the database named `trouble`, and for `until_then` to return True.
        """
        self.puts.clear()
        self.root_known = 0

        async def story() -> None:
            with ThreadPoolExecutor(2) as threads:
                ingestor = ingestor_on(
                    self.bench,
                    lambda: self.fleet,
                    self.memory,
                    threads,
                    self._post,
                    self.reports.append,
                    _never_answered,
                    self.is_durable,
                )
                self.ingestor = ingestor
                await ingestor.start()
                try:
                    await until(lambda: self.puts.keys() >= set(wanted), f"{wanted} to be put")
                    await until(self.memory.scanned, "the first scan to count as ended")
                    await until(lambda: self.root_known == 1 or not known, "the core to be told that the root is known")
                    await until(
                        lambda: not trouble or trouble in ingestor.databases.troubles(), f"trouble with {trouble}"
                    )
                    await until(until_then, "what a test waits for")
                finally:
                    self.troubles = ingestor.databases.troubles()
                    await ingestor.stop()

        run(story)

    def play(self, story: Callable[[Ingestor], Awaitable[None]]) -> None:
        """Run until a story that uses the ingestor has ended, and raise its error."""
        tasks: list[asyncio.Future[None]] = []

        def is_done() -> bool:
            if not tasks:
                tasks.append(asyncio.ensure_future(story(self.ingestor)))
            if tasks[0].done():
                tasks[0].result()  # here, or the tasks that a failed story has left would hide its error
            return tasks[0].done()

        self.live(known=False, until_then=is_done)

    def _post(self, event: Event) -> None:
        if isinstance(event, RootKnown):
            self.root_known += 1
        if isinstance(event, Withdrawn):
            self.withdrawn.append(event.place.path)
        if isinstance(event, Put):
            self.puts[event.name] = event
            self._record(event)
            if event.place is not None:
                self.memory.places[event.place.path] = self.bench.manifest.places[event.place.path] = event.place

    def _record(self, put: Put) -> None:
        versions = self.memory.records.setdefault(put.name, [])
        if not any(version.digest == put.digest for version in versions):
            stamp = len(versions) + 1
            meta = (*put.meta, *(((MODIFIED, put.place.mtime_ns),) if put.place is not None else ()))
            known = Record(put.name, stamp, self.name, put.digest, put.blake3, put.size, 0o644, meta=meta)
            versions.insert(0, known)


def _never_answered() -> tuple[int, asyncio.Future[Answer]]:
    return 1, asyncio.get_running_loop().create_future()
