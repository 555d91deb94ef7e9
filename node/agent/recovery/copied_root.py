"""Updates the manifest's locations at the first start on a root that was copied or restored.

Without their times, published files would look like a user's new versions, and old ones would supersede newer ones.
Private files need no such pass: they are revalidated when they are read.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from os.path import lexists
from pathlib import Path
from typing import TYPE_CHECKING

from protocol.values import Batch, Hlc, Holding, Place, size_of_all
from storage.blobstore.copied import identified, seems_modified
from storage.blobstore.trees import Trees
from storage.manifest.manifest import ManifestFailedError

if TYPE_CHECKING:
    from node.context.context import AgentContext

FACT = "store_ctime"  # of `.spore/store`; no copy can preserve it
PAGE = 1_000  # locations in one query


@dataclass(slots=True)
class RootHashing:
    """Hashes stored content while the agent starts, and counts the bytes for its progress file."""

    total_bytes: int = 0
    done_bytes: int = 0

    def intact_among(self, trees: Trees, places: Sequence[Place]) -> tuple[Place, ...]:
        """Return the locations that have their content, each with its current stat. Blocks."""
        self.total_bytes += size_of_all(places)
        found = (identified(trees, place, self._count) for place in places)
        return tuple(filter(None, found))

    def _count(self, read_bytes: int) -> None:
        self.done_bytes += read_bytes


async def revalidate_copied_root(context: AgentContext, hashing: RootHashing, has_journal: bool) -> list[Place]:
    """Return the locations that the root lacks, if it is another one than before or has lost its journal."""
    manifest = context.manifest
    status = await context.in_thread((context.store.own / "store").stat)
    ctime = str(status.st_ctime_ns)
    if manifest.fact(FACT) == ctime and has_journal:
        return []
    missing: list[Place] = []
    changed: list[Place] = []
    after = ""
    while page := await manifest.queries.places(after, PAGE):
        await context.in_thread(changed.extend, (each for each in page if seems_modified(context.store.root, each)))
        await context.in_thread(missing.extend, _missing_among(context.store.root, page))
        after = page[-1].path
    intact = await context.in_thread(hashing.intact_among, context.blobstore.trees, changed)
    with suppress(ManifestFailedError):  # an agent must start on a full disk; the next start tries again
        await manifest.apply([Batch(places=intact)])
        await manifest.set_fact(FACT, ctime)
    return missing


def _missing_among(root: Path, places: Sequence[Place]) -> Iterator[Place]:
    return (place for place in places if not lexists(root / place.path))


def holdings_of(context: AgentContext, places: Sequence[Place], seq: Hlc) -> tuple[Holding, ...]:
    """Return the holdings that announce the content of these locations. An excluded node announces none."""
    digests = () if context.host.excluded else {place.digest for place in places}
    return tuple(Holding(context.node, context.store.uuid, digest, seq) for digest in digests)
