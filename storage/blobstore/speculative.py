"""Guesses: chunks of files that other nodes are still writing, kept in staging in case they are needed.

Each is a draft with the chunks at their places; what their digests are is known in memory only, from hashing them here
as they came. So a guess is never served, never listed, and means nothing after a restart. When an artifact of the same
origin arrives, the draft becomes its staging file, and those chunks count as written whose digest is the one in its
chunk list. The others are fetched as ever.

Guesses have only the room that nobody needs (see `DiskSpace.give_way`), and live only while their origin keeps
naming them.
Only here is it known that one was dropped unused, so an origin that has too many such is refused new ones.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from protocol.chunks import CHUNK_BYTES, chunk_digest
from protocol.replication.speculative import LEASE_SECONDS, Waste, is_like, proved
from protocol.values import Digest, NodeId
from storage.blobstore.direct_writes import DirectWrites
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.partials import WRITE_BACK_CHUNKS, Chunk, ChunkedPartial
from storage.blobstore.staging import Staging
from storage.files import FileLayer

GUESSES_MAX = 128  # a descriptor each
ORIGINS_MAX = 8  # a connection each, of the 32 that are kept open
INDEX_MAX = 1 << 22  # 4 TiB: ext4 has no files above 16


@dataclass(slots=True, eq=False)
class _Guess:
    origin: NodeId
    number: int
    path: Path
    fd: int
    direct: DirectWrites
    heard_seconds: float
    leaves: dict[int, Digest] = field(default_factory=dict)  # of the chunks that stand in it


class SpeculativeStaging:
    """Of one depot. Thread-safe; locks are taken in this order: staging, room, ours, a partial's."""

    def __init__(self, staging: Staging, files: FileLayer, space: DiskSpace, staging_bytes_max: int) -> None:
        self._staging, self._files, self._space = staging, files, space
        self._staging_bytes_max = staging_bytes_max
        self._lock = threading.Lock()
        self._kept: dict[tuple[NodeId, int], _Guess] = {}
        self._waste: dict[NodeId, Waste] = {}  # bounded by the members
        self.clock: Callable[[], float] = time.monotonic
        self.size_bytes = 0

    def __bool__(self) -> bool:
        return self.size_bytes > 0

    def begin(self, origin: NodeId, number: int, spare: bool = False) -> None:
        """Make one, if there is room for it. `spare`: nobody here will read it soon. Raises StoreError, OSError."""
        if not (self._waste.get(origin, Waste()).allows_more(self.clock()) and self._has_space()):
            return
        path = self._staging.temp_file()
        with self._lock:
            origins = {origin, *(guess.origin for guess in self._kept.values())}
            if (origin, number) not in self._kept and len(self._kept) < GUESSES_MAX and len(origins) <= ORIGINS_MAX:
                fd = self._files.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
                guess = _Guess(origin, number, path, fd, DirectWrites(self._files), self.clock())
                self._kept[origin, number] = guess
                if spare:
                    guess.direct.begin(path, fd)

    def write(self, origin: NodeId, number: int, index: int, chunk: Chunk) -> None:
        """Keep one whole chunk. A guess for which that cannot be done is dropped."""
        leaf, fits = chunk_digest(chunk), len(chunk) == CHUNK_BYTES and index < INDEX_MAX and self._has_space()
        with self._lock:
            guess = self._kept.get((origin, number))
            if guess is None:
                return
            if not fits or index in guess.leaves or not self._written(guess, index, chunk):
                self._drop(guess)
                return
            guess.leaves[index], guess.heard_seconds = leaf, self.clock()
            self.size_bytes += CHUNK_BYTES

    def keep(self, origin: NodeId, numbers: Collection[int]) -> list[int]:
        """An origin says which of its guesses live; its others go. Those that are here."""
        with self._lock:
            for guess in [guess for guess in self._kept.values() if guess.origin == origin]:
                guess.heard_seconds = self.clock()
                if guess.number not in numbers:
                    self._drop(guess)
            return [number for number in numbers if (origin, number) in self._kept]

    def are_kept(self) -> bool:
        """Whether there is any, even one without a chunk."""
        return bool(self._kept)

    def are_overdue(self) -> bool:
        """Whether `expire` has something to do; it waits for nothing."""
        return any(self.clock() - guess.heard_seconds > LEASE_SECONDS for guess in list(self._kept.values()))

    def expire(self) -> None:
        with self._lock:
            for guess in list(self._kept.values()):
                if self.clock() - guess.heard_seconds > LEASE_SECONDS:
                    self._drop(guess)

    def drop_all(self) -> None:
        """Their room is free when this returns."""
        with self._lock:
            for guess in list(self._kept.values()):
                self._drop(guess)

    def fill(self, partial: ChunkedPartial) -> int:
        """Make the guesses that belong to an artifact its staging files; the bytes that need not travel any more."""
        leaves, taken = partial.leaves(), 0
        if not self._kept or leaves is None:
            return 0
        for first, count in partial.staged.files_by_chunks(len(leaves)):
            guess = self._synced(partial.record.origin, leaves[first : first + count])
            if guess is not None:
                taken += self._hand_over(guess, partial, first, leaves[first : first + count])
        return taken

    def _has_space(self) -> bool:
        """For one more chunk, and for the artifacts: their room is reserved before it is known what they are."""
        size_bytes = self.size_bytes + CHUNK_BYTES
        fits = self._staging.staged_bytes + 2 * size_bytes <= self._staging_bytes_max
        return fits and self._space.can_spare(size_bytes + CHUNK_BYTES)

    def _written(self, guess: _Guess, index: int, chunk: Chunk) -> bool:
        try:
            if guess.direct.write(chunk, index * CHUNK_BYTES):
                return True
            self._files.pwrite(guess.fd, chunk, index * CHUNK_BYTES)
        except OSError:
            return False
        if len(guess.leaves) % WRITE_BACK_CHUNKS == 0:
            with suppress(OSError):  # only an early start: the sync before it is handed over is what counts
                self._files.sync_file_range(guess.fd, 0, (index + 1) * CHUNK_BYTES)
        return True

    def _synced(self, origin: NodeId, leaves: Sequence[Digest]) -> _Guess | None:
        """The guess of which most is in a file with these chunks, once it is on the disk."""
        with self._lock:
            alike = [guess for guess in self._kept.values() if guess.origin == origin and is_like(guess.leaves, leaves)]
            guess = max(alike, key=lambda guess: len(guess.leaves), default=None)
            if guess is None:
                return None
            try:
                self._files.fdatasync(guess.fd)
            except OSError:
                self._drop(guess)
                return None
            return guess

    def _hand_over(self, guess: _Guess, partial: ChunkedPartial, first: int, leaves: Sequence[Digest]) -> int:
        with self._staging.keeping(partial) as kept, self._lock:
            if not kept or self._kept.get((guess.origin, guess.number)) is not guess:
                return 0
            right = [first + at for at in proved(guess.leaves, leaves)]
            guess.direct.end()
            if not partial.take_file(guess.path, guess.fd, first, right):
                self._drop(guess)
                return 0
            self._forget(guess)
            return len(right) * CHUNK_BYTES

    def _drop(self, guess: _Guess) -> None:
        self._waste.setdefault(guess.origin, Waste()).add(len(guess.leaves) * CHUNK_BYTES, self.clock())
        with suppress(OSError):  # what stays is a draft, which the next start removes
            self._files.unlink(guess.path)
            self._files.ftruncate(guess.fd, 0)  # XFS frees the blocks of a removed file only some time later
        self._forget(guess)

    def _forget(self, guess: _Guess) -> None:
        with suppress(OSError):
            self._files.close(guess.fd)
        guess.direct.end()
        del self._kept[guess.origin, guess.number]
        self.size_bytes -= len(guess.leaves) * CHUNK_BYTES
