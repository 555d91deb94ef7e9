"""Reads a snapshot of a directory artifact for a request, as the archive that clients expect."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING

from node.base.host.tasks import run_in
from node.base.ipc.errors import ApiError
from protocol.errors import SporeError, reason_of
from protocol.names import called
from protocol.values import Record
from storage.snapshots.entries import InvalidSnapshotError
from storage.snapshots.listing import Subset

if TYPE_CHECKING:
    from node.agent.agent import Agent
    from node.replicas.directories.archive import Content, SnapshotArchive

# A read may wait for a download. In the default pool, a few such reads would block the rest of the agent.
_THREADS = ThreadPoolExecutor(8, "directories")


class DirectoryCopy:
    """A snapshot that is opened for reading ranges of its archive, as an `ArtifactReader`. Methods raise ApiError."""

    def __init__(self, archive: SnapshotArchive) -> None:
        self._archive, self._parts = archive, archive.parts
        self.layout = archive.layout
        self.size = archive.layout.size

    @staticmethod
    async def open(agent: Agent, index: Record, whole: bool = True, only: Subset | None = None) -> DirectoryCopy:
        """Read the listing. With `whole`, fetch all missing parts now; otherwise each is fetched when it is read."""
        from node.replicas.directories.archive import SnapshotArchive, SnapshotParts

        with _as_api_error(index):
            parts = SnapshotParts(agent, index, for_user=True)
            try:
                await parts.fetch(reversed(agent.core.streams.whole(index) or ()) if whole else ())
                return DirectoryCopy(await agent.loop.run_in_executor(_THREADS, SnapshotArchive, parts, only))
            except BaseException:
                parts.close()
                raise

    async def read_into(self, view: memoryview, offset: int) -> int:
        with _as_api_error(self._parts.index):
            return await run_in(_THREADS, self._archive.read_into, view, offset)

    def content_of(self, path: str) -> Content | None:
        """Return where the bytes of an entry are, or None if there is no such entry."""
        index = self.layout.index_of(path)
        return None if index is None else self._archive.contents[index]

    def close(self) -> None:
        self._parts.close()


@contextmanager
def _as_api_error(index: Record) -> Iterator[None]:
    try:
        yield
    except InvalidSnapshotError as error:
        raise ApiError(f"{called(index.name)} cannot be read: {error}", code=error.code) from error
    except SporeError as error:
        raise ApiError(reason_of(error)) from error
