"""Assembles the missing files of a restore in a private directory, from several parts at once.

Symlinks are created last, and an earlier attempt's symlinks are deleted first, so no write follows one. Files that an
earlier attempt finished are kept if their content is right.
"""

from __future__ import annotations

import os
import shutil
import stat
import threading
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import NamedTuple

from blake3 import blake3

from node.workflows.restore.plan import is_copy_of
from node.workflows.restore.source import PARTS_AT_ONCE, Source
from storage.files import FileLayer
from storage.snapshots.entries import HOLE, Entry, InvalidSnapshotError
from storage.snapshots.index import Index, Part

CREATE = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
FILE_MODES, FOLDER_MODES = 0o777, 0o3777  # another node's listing must not create a set-user-ID program
SYNCED_ALONE_MAX = 64  # files; beyond this, syncing the whole file system is faster


class _Piece(NamedTuple):
    """A range of a part, and where it belongs."""

    offset: int
    length: int
    at: int  # in the file
    entry: Entry


class _Reader:
    """Reads ranges of a part in ascending order. A range that starts earlier reads the part again."""

    def __init__(self, source: Source, part: Part) -> None:
        self._source, self._part = source, part
        self._blocks, self._block, self._start = source.blocks(part), memoryview(b""), 0

    def range(self, offset: int, length: int) -> Iterator[memoryview]:
        if offset < self._start:
            self.close()
            self._blocks, self._block, self._start = self._source.blocks(self._part), memoryview(b""), 0
        while length:
            while offset >= self._start + len(self._block):
                self._start += len(self._block)
                self._block = memoryview(next(self._blocks, b""))
                if not self._block:
                    raise InvalidSnapshotError("its listing refers to bytes beyond the end of a part")
            piece = self._block[offset - self._start :][:length]
            offset, length = offset + len(piece), length - len(piece)
            yield piece

    def close(self) -> None:
        self._blocks.close()


class Staging:
    """Creates entries below `top`. Methods raise OSError, CommandError and InvalidSnapshotError."""

    def __init__(self, top: str, source: Source, index: Index) -> None:
        self._top, self._source, self._index = top, source, index
        self._failed = threading.Event()

    def fill(self, entries: Sequence[Entry]) -> int:
        """Make the entries exist and sync them. Return the bytes of the parts that were read."""
        done = self._clean({entry.path: entry for entry in entries})
        for folder in sorted({entry.path if entry.type == "d" else entry.path.rpartition("/")[0] for entry in entries}):
            os.makedirs(f"{self._top}/{folder}", exist_ok=True)
        files = [entry for entry in entries if entry.type == "f"]
        missing = [entry for entry in files if entry.path not in done]
        pieces = self._pieces(missing)
        with ThreadPoolExecutor(PARTS_AT_ONCE) as threads:
            try:
                list(threads.map(self._unpack, pieces.keys(), pieces.values()))
            finally:
                self._failed.set()
        for entry in files:
            if entry.path in done or not _is_one_piece(entry):
                self._finish(entry, verify=entry.path not in done)
        for entry in entries:
            if entry.type == "l":
                os.symlink(entry.text, f"{self._top}/{entry.path}")
                os.utime(f"{self._top}/{entry.path}", ns=(entry.mtime_ns,) * 2, follow_symlinks=False)
        self._sync(files)
        return sum(part.size for part in pieces)

    def _clean(self, wanted: dict[str, Entry]) -> set[str]:
        """Delete what an earlier attempt left that is not wanted now. Return the files that are already right."""
        done, stack = set(), [self._top]
        os.makedirs(self._top, 0o700, exist_ok=True)
        while stack:
            for found in list(os.scandir(stack.pop())):
                path = found.path[len(self._top) + 1 :]
                entry = wanted.get(path)
                if found.is_dir(follow_symlinks=False):
                    if entry is not None and entry.type != "d":
                        shutil.rmtree(found.path)
                    else:
                        stack.append(found.path)
                elif entry is not None and entry.type == "f" and is_copy_of(entry, found.path):
                    done.add(path)
                else:
                    os.unlink(found.path)
        for folder, _, _ in os.walk(self._top, topdown=False):
            if folder != self._top and not os.listdir(folder):
                os.rmdir(folder)
        return done

    def _pieces(self, files: Sequence[Entry]) -> dict[Part, list[_Piece]]:
        pieces: dict[Part, list[_Piece]] = defaultdict(list)
        for entry in files:
            at = 0
            for number, offset, length in entry.extents:
                if number != HOLE:
                    pieces[self._index.parts[number]].append(_Piece(offset, length, at, entry))
                at += length
        return dict(sorted(pieces.items(), key=lambda item: -item[0].size))

    def _unpack(self, part: Part, pieces: list[_Piece]) -> None:
        """Write all wanted ranges of one part. Runs in a thread."""
        try:
            with closing(_Reader(self._source, part)) as reader:
                for piece in sorted(pieces, key=lambda piece: piece.offset):
                    if self._failed.is_set():
                        return
                    self._write(reader, piece)
        except BaseException:
            self._failed.set()
            raise

    def _write(self, reader: _Reader, piece: _Piece) -> None:
        entry, at, hasher = piece.entry, piece.at, blake3()
        fd = os.open(f"{self._top}/{entry.path}", CREATE, 0o600)
        try:
            for block in reader.range(piece.offset, piece.length):
                if self._failed.is_set():
                    return
                hasher.update(block)
                rest = block
                while rest:
                    written = os.pwrite(fd, rest, at)
                    rest, at = rest[written:], at + written
            if _is_one_piece(entry):
                if hasher.hexdigest() != entry.text:
                    raise _wrong_content(entry)
                set_attributes(fd, entry)
        finally:
            os.close(fd)

    def _finish(self, entry: Entry, verify: bool) -> None:
        path = f"{self._top}/{entry.path}"
        fd = os.open(path, CREATE if verify else os.O_RDONLY | os.O_NOFOLLOW, 0o600)
        try:
            if verify:
                os.ftruncate(fd, entry.size)
                if not is_copy_of(entry, path):
                    raise _wrong_content(entry)
            set_attributes(fd, entry)
        finally:
            os.close(fd)

    def _sync(self, files: Sequence[Entry]) -> None:
        layer, fd = FileLayer(), os.open(self._top, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if len(files) > SYNCED_ALONE_MAX and layer.syncfs(fd):
                return
        finally:
            os.close(fd)
        for entry in files:
            if entry.mode & stat.S_IRUSR:
                with open(f"{self._top}/{entry.path}", "rb") as file:
                    os.fsync(file.fileno())


def set_attributes(target: int | str, entry: Entry) -> None:
    os.chmod(target, entry.mode & (FOLDER_MODES if entry.type == "d" else FILE_MODES))
    os.utime(target, ns=(entry.mtime_ns, entry.mtime_ns))


def _is_one_piece(entry: Entry) -> bool:
    return len(entry.extents) == 1 and entry.extents[0][0] != HOLE


def _wrong_content(entry: Entry) -> InvalidSnapshotError:
    return InvalidSnapshotError(f"the content of {entry.path[:80]!r} does not match its hash")
