"""One pass over large bytes on several cores: what stands between the close of a file and its acceptance.

Threads take the chunks in turns. Each reads its chunk once, makes its digest, and adds it to the plain hash when the
chunk before it has been added: so both hashes are of the same bytes, which are still in that core's cache.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from protocol.chunks import CHUNK_BYTES, Hasher, chunk_digest

THREADS_MAX = 3  # the plain hash takes its chunks one after the other, and is over a third of the work
ALONE_CHUNKS = 8  # hashed before a thread is started: most files end sooner

Read = Callable[[int], bytes | bytearray | memoryview]  # the chunk at an offset; shorter, or empty, at the end


def hashed_in_turns(read: Read) -> Hasher:
    """Hash up to the first short chunk. `read` is called by several threads, and past the end; what it raises is."""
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
    """For what fills a buffer: each thread has one."""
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
        """Every so many chunks from this one on."""
        try:
            while index < until and not self.ended:
                self._add(index, self._read(index * CHUNK_BYTES))
                index += step
        except BaseException as problem:  # told to the caller, in its own thread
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
    """Those that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
