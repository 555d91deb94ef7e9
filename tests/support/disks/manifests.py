"""Helpers that open manifests on disk and build rows for them."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from protocol.values import Batch, Holding, Place, Record, Rows
from storage.manifest.manifest import Manifest

D1, D2, D3 = (bytes([number]) * 32 for number in (1, 2, 3))
S1, S2 = (bytes([number]) * 16 for number in (1, 2))


@asynccontextmanager
async def opened(folder: Path, cluster: str = "c", node: str = "alpha") -> AsyncIterator[Manifest]:
    manifest = await Manifest.open(folder / "manifest.db", cluster=cluster, node=node)
    try:
        yield manifest
    finally:
        await manifest.close()


def with_manifest(folder: Path, body: Callable[[Manifest], Awaitable[None]]) -> None:
    async def run() -> None:
        async with opened(folder) as manifest:
            await body(manifest)

    asyncio.run(run())


def record(name: str = "model/a.pth", hlc: int = 100, origin: str = "alpha", **changes: Any) -> Record:
    return replace(Record(name, hlc, origin, D1, D2, 10), **changes)


def holding(digest: bytes = D1, node: str = "alpha", store: bytes = S1, seq: int = 1, present: bool = True) -> Holding:
    return Holding(node, store, digest, seq, present)


def place(path: str, digest: bytes = D1) -> Place:
    return Place(path, digest, 1, 2, 10, 5)


def of(*records: Record) -> Batch:
    return Batch(Rows(records=records))
