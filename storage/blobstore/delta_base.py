"""Chooses and opens the older version that a transfer is delta-encoded against.

The receiver chooses among the versions that it stores: another version of the same name, else the nearest name that
differs only in its numbers (`step-1.pt`, `epoch=3-step=900.ckpt`, `checkpoint-500/model.safetensors`). The sender opens
the base by digest. A poor choice costs little, because each chunk is sampled before it is encoded.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice

from protocol.chunks import CHUNK_BYTES
from protocol.retention.versions.series import series_of
from protocol.values import Digest
from storage.blobstore.blobs import Blob, OpenBlob, PartialBlob
from storage.blobstore.delta_base_cache import DeltaBaseCache
from storage.blobstore.folder_blob import FolderBlob, RearrangedBlob
from storage.blobstore.locations import BlobStoreLookups
from storage.blobstore.partials import Partial
from storage.errors import StoreError

SERIES_BYTES_MIN = 8 << 20  # smaller artifacts are not worth the milliseconds that searching a series takes
LEVELS_MAX = 3  # trailing path components that may hold a step: `checkpoint-500/global_step500/model.pt`
TRIED_MAX = 64  # candidates that are checked for a local copy; more distant ones have little in common
_NUMBER = re.compile(r"[0-9]+")


@dataclass(frozen=True, slots=True)
class DeltaBase:
    """An open older version to compute deltas against. `by_path`: its files are at the newer archive's offsets."""

    digest: Digest
    blob: Blob
    by_path: bool


class DeltaBases:
    """Finds and opens older versions to compute deltas against. Thread-safe. The caller closes the blobs."""

    def __init__(self, lookups: BlobStoreLookups, open_blob: OpenBlob, saves: DeltaBaseCache) -> None:
        self._lookups = lookups
        self._open_blob = open_blob
        self.saves = saves

    def of(self, partial: Partial) -> DeltaBase | None:
        """Open the stored version that is the best delta base for an incoming artifact; None if there is none."""
        digests = self.digests(partial.record.name, series=partial.record.size >= SERIES_BYTES_MIN)
        return open_base(self._open_blob, partial, islice(digests, TRIED_MAX))

    def beside(self, newer: Blob, digest: Digest, by_path: bool) -> Blob | None:
        """Open the delta base that the receiver chose. `by_path` aligns its files with the archive `newer`."""
        if not by_path:
            return self.saves.open(digest) or try_open(self._open_blob, digest)
        layout = newer.layout if isinstance(newer, FolderBlob | PartialBlob) else None
        blob = try_open(self._open_blob, digest)
        if isinstance(blob, FolderBlob) and layout is not None:
            return RearrangedBlob(blob, layout)
        if blob is not None:
            blob.close()
        return None

    def digests(self, name: str, series: bool = True) -> Iterator[Digest]:
        """Yield the digests of a name's versions, then of similar names, best first. They may not be stored here."""
        yield from self._lookups.versions_of(name)
        parts = name.split("/")
        for level in range(len(parts) - 1, max(0, len(parts) - 1 - LEVELS_MAX), -1) if series else ():
            if series_of("/".join(parts[: level + 1])):
                for other in self._like(parts, level):
                    yield from self._lookups.versions_of(other)

    def _like(self, parts: list[str], level: int) -> list[str]:
        """Return names that differ only in the numbers of path component `level`, the best delta base first."""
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


def open_base(open_blob: OpenBlob, partial: Partial, digests: Iterable[Digest]) -> DeltaBase | None:
    """Open the first of these digests that is stored here and usable as a delta base for an incoming artifact."""
    for digest in digests:
        blob = try_open(open_blob, digest) if digest != partial.record.digest else None
        if blob is None:
            continue
        if isinstance(blob, FolderBlob) and partial.layout is not None:
            return DeltaBase(digest, RearrangedBlob(blob, partial.layout), by_path=True)
        if blob.size > CHUNK_BYTES:
            return DeltaBase(digest, blob, by_path=False)
        blob.close()
    return None


def try_open(open_blob: OpenBlob, digest: Digest) -> Blob | None:
    """Open a delta base; None on any error, because a missing base only makes a transfer larger."""
    with suppress(StoreError, OSError):
        return open_blob(digest)
    return None


def _numbers(part: str) -> list[int]:
    return [int(digits) for digits in _NUMBER.findall(part)]
