"""Writes a large output file of `spore get` with direct I/O, in a thread, while the next blocks arrive.

Filling the page cache costs more CPU than the download itself, and leaves work for the final sync.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import cycle
from pathlib import Path
from typing import BinaryIO

from protocol.chunks import CHUNK_BYTES
from storage.blobstore.direct_writes import DirectWrites, chunk_buffer
from storage.files import FileLayer
from storage.portable.destination import Block, fill_cached, is_hole

BUFFERS = 4  # 1 MiB each: one is filled while the others wait for the disk


def fill_directly(file: BinaryIO, blocks: Iterable[Block]) -> None:
    """Write a new file like `fill_cached`, which it uses where direct I/O is unsuited. Raises OSError."""
    files, fd = FileLayer(), file.fileno()
    direct = DirectWrites(files)
    direct.begin(Path(file.name), fd)
    if not direct.is_enabled:
        fill_cached(file, blocks)
        return

    def write(chunk: memoryview, offset: int) -> None:
        if not is_hole(chunk) and not direct.write(chunk, offset):
            files.pwrite(fd, chunk, offset)

    writes: deque[Future[None]] = deque()
    size = 0
    try:
        with ThreadPoolExecutor(1, "output") as thread:
            for chunk in _aligned(blocks):
                writes.append(thread.submit(write, chunk, size))
                size += len(chunk)
                if len(writes) == BUFFERS:
                    writes.popleft().result()  # its buffer is filled next
            for last in writes:
                last.result()
    finally:
        direct.end()
    files.ftruncate(fd, size)  # the file may end in a hole


def _aligned(blocks: Iterable[Block]) -> Iterator[memoryview]:
    """Copy blocks of any size into page-aligned chunks. `BUFFERS` buffers are used in turn."""
    buffers = cycle([chunk_buffer() for _ in range(BUFFERS)])
    buffer, filled = next(buffers), 0
    for block in blocks:
        rest = memoryview(block)
        while rest:
            count = min(len(rest), CHUNK_BYTES - filled)
            buffer[filled : filled + count], rest = rest[:count], rest[count:]
            filled += count
            if filled == CHUNK_BYTES:
                yield buffer
                buffer, filled = next(buffers), 0
    if filled:
        yield buffer[:filled]
