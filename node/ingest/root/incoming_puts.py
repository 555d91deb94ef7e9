"""Lists the large puts that are being copied to this node, so that speculative uploads can overlap with the copy."""

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from node.ingest.root.open_files import SIZE_BYTES_MIN, Sighting
from protocol.chunks import CHUNK_BYTES
from protocol.values import Digest
from storage.blobstore.hashing import THREADS_MAX

PUT_BYTES_MIN = 4 * SIZE_BYTES_MIN  # a smaller put is copied before its upload would begin
UNSETTLED_BYTES = THREADS_MAX * CHUNK_BYTES  # threads write the last chunks of a temp file in any order
_KEY = "\0"  # no path starts with it


def is_put_key(top: str) -> bool:
    return top.startswith(_KEY)


@dataclass(frozen=True, slots=True)
class IncomingPut:
    """One put. `paths` are its temp files below the root, which the copying thread adds to."""

    name: str
    kind: str
    paths: Collection[Path]
    leaf: Callable[[Path, int], Digest | None] = lambda path, index: None  # of a chunk that the copy has hashed


class IncomingPuts:
    """The puts in progress, by a key that is no path. Only `sightings` may run off the event loop."""

    def __init__(self) -> None:
        self.by_key: dict[str, IncomingPut] = {}
        self._numbers = count()

    @contextmanager
    def listed(self, put: IncomingPut) -> Iterator[None]:
        self.by_key[key := f"{_KEY}{next(self._numbers)}"] = put
        try:
            yield
        finally:
            del self.by_key[key]

    def kinds(self) -> dict[str, str]:
        return {key: put.kind for key, put in self.by_key.items()}

    def sightings(self, root: Path, keys: Sequence[str]) -> list[Sighting]:
        """Return the large temp files of these puts. Blocks."""
        found = []
        for key in keys:
            for path in tuple(put.paths) if (put := self.by_key.get(key)) else ():
                with suppress(OSError):  # it has just been accepted or discarded
                    status = os.lstat(path)
                    if (size_bytes := status.st_size - UNSETTLED_BYTES) >= SIZE_BYTES_MIN:
                        identity = (status.st_dev, status.st_ino)
                        found.append(Sighting(key, os.path.relpath(path, root), identity, size_bytes))
        return found
