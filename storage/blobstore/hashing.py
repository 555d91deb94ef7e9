"""Hashes large files on several cores, which shortens the delay between closing a file and ingesting it.

Threads take chunks round-robin. Each thread reads its chunk once, computes the chunk digest, and adds the chunk to the
whole-file hash in order. Both hashes thus see the same bytes while these are still in the core's cache.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from protocol.chunks import CHUNK_BYTES, Hasher, chunk_digest

THREADS_MAX = 3  # the whole-file hash is sequential and is over a third of the work
ALONE_CHUNKS = 8  # hashed before any thread starts; most files are smaller

Read = Callable[[int], bytes | bytearray | memoryview]  # reads the chunk at an offset; short or empty at EOF


def hashed_in_turns(read: Read) -> Hasher:
    """Hash a file in several threads. `read(offset)` must be thread-safe and may be called past EOF; it may raise."""
    turns = _Turns(read)
    turns.take(0, 1, ALONE_CHUNKS)
    count = 1 if turns.ended else min(THREADS_MAX, _cores())
    others: list[threading.Thread] = []
    try:
        for number in range(1, count):
            thread = threading.Thread(target=turns.take, args=(ALONE_CHUNKS + number, count), name="hash", daemon=True)
            thread.start()
            others.append(thread)
        turns.take(ALONE_CHUNKS, count)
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
            own.buffer = memoryview(bytearray(CHUNK_BYTES))
        buffer: memoryview = own.buffer
        return buffer[: read_into(buffer, offset)]

    return read


class _Turns:
    def __init__(self, read: Read) -> None:
        self._read = read
        self._changed = threading.Condition()
        self._next = 0
        self.hasher = Hasher()
        self.ended = False
        self.problem: BaseException | None = None

    def take(self, index: int, step: int, until: float = float("inf")) -> None:
        """Hash every `step`-th chunk, starting at `index`."""
        try:
            while index < until and not self.ended:
                self._add(index, self._read(index * CHUNK_BYTES))
                index += step
        except BaseException as problem:  # re-raised in the caller's thread
            self.problem = self.problem or problem
            self.end()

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
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
