"""The version before: what an artifact most likely differs little from, and its bytes at both ends of a transfer.

The receiver chooses it among what it holds: another version of the same name, else the nearest name that differs only
in its numbers (`step-1.pt`, `epoch=3-step=900.ckpt`, `checkpoint-500/model.safetensors`). The holder opens it by its
digest. A poor choice costs next to nothing, for each chunk is judged by a sample.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from protocol.chunks import CHUNK_BYTES
from protocol.replication.series import series_of
from protocol.values import Digest
from storage.blobstore.blobs import Blob, PartialBlob
from storage.blobstore.delta_base_cache import DeltaBaseCache
from storage.blobstore.folder_blob import FolderBlob, RearrangedBlob
from storage.blobstore.locations import BlobStoreLookups
from storage.blobstore.partials import Partial
from storage.errors import StoreError

SERIES_BYTES_MIN = 8 << 20  # of an artifact whose series is looked through: that may take milliseconds
LEVELS_MAX = 3  # of a name, from its end, in which a step may be counted: `checkpoint-500/global_step500/model.pt`
TRIED_MAX = 64  # digests of which it is looked whether they lie here; what is further away has little in common
_NUMBER = re.compile(r"[0-9]+")


@dataclass(frozen=True, slots=True)
class Predecessor:
    """An older version, open. `by_path`: a folder whose files are laid out by the listing of the newer one."""

    digest: Digest
    blob: Blob
    by_path: bool


class DeltaBases:
    """Finds and opens; safe in any thread. Whoever gets a blob closes it."""

    def __init__(
        self, lookups: BlobStoreLookups, open_blob: Callable[[Digest], Blob | None], saves: DeltaBaseCache
    ) -> None:
        self._lookups = lookups
        self._open_blob = open_blob
        self.saves = saves

    def of(self, partial: Partial) -> Predecessor | None:
        """For a receiver: the best one that lies here."""
        record = partial.record
        for digest in islice(self.digests(record.name, series=record.size >= SERIES_BYTES_MIN), TRIED_MAX):
            blob = self._open(digest) if digest != record.digest else None
            if isinstance(blob, FolderBlob) and partial.layout is not None:
                return Predecessor(digest, RearrangedBlob(blob, partial.layout), by_path=True)
            if blob is not None and blob.size > CHUNK_BYTES:
                return Predecessor(digest, blob, by_path=False)
            if blob is not None:
                blob.close()
        return None

    def beside(self, newer: Blob, digest: Digest, by_path: bool) -> Blob | None:
        """For a holder: the one that a receiver chose, as it lies there."""
        if not by_path:
            return self.saves.open(digest) or self._open(digest)
        layout = newer.layout if isinstance(newer, FolderBlob | PartialBlob) else None
        blob = self._open(digest)
        if isinstance(blob, FolderBlob) and layout is not None:
            return RearrangedBlob(blob, layout)
        if blob is not None:
            blob.close()
        return None

    def digests(self, name: str, series: bool = True) -> Iterator[Digest]:
        """Of the versions of a name, then of the names like it, the best first; wherever they lie."""
        yield from self._lookups.versions_of(name)
        parts = name.split("/")
        for level in range(len(parts) - 1, max(0, len(parts) - 1 - LEVELS_MAX), -1) if series else ():
            if series_of("/".join(parts[: level + 1])):
                for other in self._like(parts, level):
                    yield from self._lookups.versions_of(other)

    def _like(self, parts: list[str], level: int) -> list[str]:
        """The names that differ only in the numbers of this part: in few of them, earlier ones, near ones first."""
        folder, ending = "/".join(parts[:level]) + "/", "".join(f"/{part}" for part in parts[level + 1 :])
        words, ours = _NUMBER.split(parts[level]), _numbers(parts[level])
        found = []
        for name in self._lookups.numbered_near("/".join(parts), folder + words[0], words[-1] + ending):
            part = name[len(folder) : len(name) - len(ending)]
            if _NUMBER.split(part) == words:
                theirs = _numbers(part)
                apart = [abs(one - other) for one, other in zip(ours, theirs, strict=True)]
                found.append(((sum(map(bool, apart)), theirs > ours, apart), name))
        return [name for _, name in sorted(found)]

    def _open(self, digest: Digest) -> Blob | None:
        with suppress(StoreError, OSError):
            return self._open_blob(digest)
        return None


def _numbers(part: str) -> list[int]:
    return [int(digits) for digits in _NUMBER.findall(part)]
