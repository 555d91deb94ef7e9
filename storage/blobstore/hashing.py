"""Hashes large files on several cores, which shortens the delay between closing a file and ingesting it.

Each thread takes the next chunk, reads it once, computes the chunk digest, and adds the chunk to the whole-file hash in
order. Both hashes, and a copy if one is made, thus see the same bytes while these are still in the core's cache.
"""

import mmap
import os
import threading
from collections.abc import Callable

from protocol.chunks import CHUNK_BYTES, Hasher, chunk_digest
from storage.thread_priority import yield_to_programs

THREADS_MAX = 3  # the whole-file hash is sequential and is over a third of the work
ALONE_CHUNKS = 8  # hashed before any thread starts; most files are smaller

Read = Callable[[int], bytes | bytearray | memoryview]  # reads the chunk at an offset; short or empty at EOF
Write = Callable[[bytes | bytearray | memoryview, int], object]  # stores the chunk at an offset


def hashed_in_turns(read: Read, write: Write | None = None, hasher: Hasher | None = None) -> Hasher:
    """Hash a file in several threads. `read(offset)` must be thread-safe and may be called past EOF; it may raise.

    With `write`, each chunk is also copied, in any order. `read` may then be a stream: it is called in order, by one
    thread at a time, and never after a short chunk or an error. Other threads may follow the leaves of `hasher`.
    """
    turns = _Turns(read, write, hasher or Hasher())
    turns.take(ALONE_CHUNKS)
    count = 0 if turns.ended else min(THREADS_MAX, _cores())
    others: list[threading.Thread] = []
    try:
        for _ in range(count):
            thread = threading.Thread(target=turns.take_in_background, name="hash", daemon=True)
            thread.start()
            others.append(thread)
        for thread in others:
            thread.join()
    finally:
        turns.end()
        for thread in others:
            thread.join()
    if turns.problem is not None:
        raise turns.problem
    return turns.hasher


def read_by(read_into: Callable[[memoryview, int], int]) -> Read:
    """Adapt a `read_into` function to `Read`, with one buffer per thread."""
    own = threading.local()

    def read(offset: int) -> memoryview:
        if not hasattr(own, "buffer"):
            own.buffer = memoryview(mmap.mmap(-1, CHUNK_BYTES, mmap.MAP_PRIVATE))  # a small file touches few pages
        buffer: memoryview = own.buffer
        return buffer[: read_into(buffer, offset)]

    return read


class _Turns:
    def __init__(self, read: Read, write: Write | None, hasher: Hasher) -> None:
        self._read, self._write = read, write
        self._taking = threading.Lock()
        self._taken = 0
        self._drained = False  # the stream has ended or failed
        self._changed = threading.Condition()
        self._next = 0
        self.hasher = hasher
        self.ended = False
        self.problem: BaseException | None = None

    def take(self, until: float = float("inf")) -> None:
        """Hash chunks until the file ends, or `until` chunks are taken."""
        try:
            while self._taken < until and not self.ended and (taken := self._take_one()):
                self._add(*taken)
        except BaseException as problem:  # re-raised in the caller's thread
            self.problem = self.problem or problem
            self.end()

    def take_in_background(self) -> None:
        """Hash chunks in a thread of its own. The caller's thread could not get its priority back."""
        yield_to_programs()
        self.take()

    def _take_one(self) -> tuple[int, bytes | bytearray | memoryview] | None:
        with self._taking:
            if self._drained:
                return None
            index, self._taken = self._taken, self._taken + 1
            if self._write is not None:
                self._drained = True  # stays set if the read fails
                chunk = self._read(index * CHUNK_BYTES)
                self._drained = len(chunk) < CHUNK_BYTES
        if self._write is None:
            return index, self._read(index * CHUNK_BYTES)
        if len(chunk):
            self._write(chunk, index * CHUNK_BYTES)
        return index, chunk

    def _add(self, index: int, chunk: bytes | bytearray | memoryview) -> None:
        leaf = chunk_digest(chunk)
        with self._changed:
            self._changed.wait_for(lambda: self._next == index or self.ended)
            if self.ended:
                return
            if len(chunk):
                self.hasher.add_chunk(chunk, leaf)
            self._next, self.ended = index + 1, len(chunk) < CHUNK_BYTES
            self._changed.notify_all()

    def end(self) -> None:
        with self._changed:
            self.ended = True
            self._changed.notify_all()


def _cores() -> int:
    return os.process_cpu_count() or 1
