"""A core on a real manifest that catches up with another manifest, by snapshot sync or row by row."""

import asyncio
import sqlite3
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from typing import Any

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.core import NodeCore
from protocol.fleet import Fleet
from protocol.values import Batch, Rows
from protocol.wire.codec import decode, encode
from storage.manifest.manifest import Manifest
from storage.manifest.snapshot_pages import read_page
from tests.support.core.cores import Bench, hello, only, sent

MILLION = (1_000_000, 1)  # the view checksum of a peer with a million rows


class AtOnce:
    """A synchronous wrapper of a manifest: each write has finished when the call returns."""

    def __init__(self, runner: asyncio.Runner, manifest: Manifest) -> None:
        self.run, self.manifest = runner.run, manifest

    def __getattr__(self, name: str) -> Any:
        return getattr(self.manifest, name)

    def apply(self, batches: Sequence[Batch]) -> None:
        assert not self.run(self.manifest.apply(batches)).refused

    def pages(self, rows: int) -> list[Rows]:
        async def read() -> list[Rows]:
            return [page async for page in self.manifest.rows_pages(rows)]

        return self.run(read())

    def table(self, name: str) -> list[Any]:
        with closing(sqlite3.connect(self.manifest.path)) as connection:
            return sorted(connection.execute(f"SELECT * FROM {name}"))


@contextmanager
def manifest_of(folder: Path, node: str) -> Iterator[AtOnce]:
    folder.mkdir(exist_ok=True)
    with asyncio.Runner() as runner:
        manifest = runner.run(Manifest.open(folder / "manifest.db", cluster="test", node=node))
        try:
            yield AtOnce(runner, manifest)
        finally:
            runner.run(manifest.close())


def bench_on(manifest: AtOnce, of: Fleet | None = None) -> Bench:
    alpha = Bench(of=of)
    alpha.catalog = manifest  # type: ignore[assignment]
    alpha.core = NodeCore("alpha", alpha.store, alpha.fleet, manifest.manifest, Random(0), 1)
    return alpha


def meets(alpha: Bench, peer: str = "beta", fold: tuple[int, int] = MILLION, tables: bool = True) -> list[f.Effect]:
    if not tables:
        alpha.core.anti_entropy.tables.many_rows = sys.maxsize
    return alpha.done(e.SessionUp(peer, hello(peer, fold)))


def by_table(alpha: Bench, ours: AtOnce, theirs: AtOnce, out: list[f.Effect], group: int = 3) -> None:
    """Answer the core's snapshot requests until none is left, committing `group` pages at a time."""
    asked, waiting = sent(out, m.TableWanted), list[f.TakeRows]()
    while asked or waiting:
        if asked and len(waiting) < group:
            peer, wanted = asked.pop()
            page = read_page(theirs.path, decode(encode(wanted)))  # type: ignore[arg-type]
            out = alpha.hears(peer, decode(encode(page)))
            waiting += only(out, f.TakeRows)
        else:
            sifted, waiting = ours.run(ours.take([effect.rows for effect in waiting])), []
            out = [effect for new, known in sifted for effect in alpha.done(e.RowsTaken(new, known))]
        asked += sent(out, m.TableWanted)


def by_row(alpha: Bench, theirs: AtOnce, page_rows: int) -> None:
    for rows in theirs.pages(page_rows):
        alpha.done(e.Received("beta", decode(encode(m.RowsMessage(rows, backlog=True)))))
