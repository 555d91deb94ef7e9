"""Assembles the missing files of a restore in a private directory, from several parts at once.

Symlinks are created last, and an earlier attempt's symlinks are deleted first, so no write follows one. Files that an
earlier attempt finished are kept if their content is right. A large file grows under a name that states its content,
and a later attempt continues it. If it comes from a bucket, `unordered` writes it. A large file of several extents,
such as a live database, is written in place, and `marks` says how far.
"""

import os
import shutil
import stat
import threading
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from node.base.ipc.errors import AgentResponseError
from node.capture.watch.content import blocks
from node.commands.restore.marks import Marks
from node.commands.restore.plan import is_copy_of
from node.commands.restore.source import LOCAL_CODES, READ_ERRORS, Source
from node.commands.restore.threads import in_threads
from node.commands.restore.unordered import UnorderedFile
from node.commands.workflows.free_space import require_space
from protocol.errors import Code
from storage.files import FileLayer
from storage.portable.attributes import set_mode, set_mtime
from storage.portable.descriptors import open_descriptor
from storage.portable.destination import WRITE_BACK_BYTES, Block, start_write_back
from storage.portable.drive_cache import flush_drive
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.walk import remove_empty_folders, walk
from storage.snapshots.entries import HOLE, RESTORING, Entry, InvalidSnapshotError
from storage.snapshots.index import Index, Part
from storage.snapshots.packs import PACKED_BYTES_MAX

CREATE = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
FILE_MODES, FOLDER_MODES = 0o777, 0o3777  # another node's listing must not create a set-user-ID program
SYNCED_ALONE_MAX = 64  # files; beyond this, syncing the whole file system is faster
GAP_BYTES_MAX = 1 << 20  # of a part, which are read and discarded; a longer gap gets a new request
UNFINISHED = RESTORING  # the directory of the large files that are still growing; no listing has this name


class _Piece(NamedTuple):
    """A range of a part, and where it belongs."""

    offset: int
    length: int
    at: int  # in the file
    entry: Entry
    held: int = 0  # bytes at its start that an earlier attempt has written


class PartReader:
    """Reads ranges of a part up to `end`, best in ascending order."""

    def __init__(self, source: Source, part: Part, end: int) -> None:
        self._source, self.part, self._end = source, part, end
        self._blocks: Generator[Block] | None = None
        self._block, self._start = memoryview(b""), 0
        self.read_bytes = 0
        self.failure = ""  # why the source did not deliver the part; its remains are read from then on

    def range(self, offset: int, length: int) -> Iterator[memoryview]:
        """Yield blocks, each of which is valid only until the next one is requested."""
        while length:
            if self._blocks is None or offset < self._start or self._is_far(offset):
                self._blocks = self._open(offset)
            while offset >= self._start + len(self._block):
                self._start += len(self._block)
                self._block = memoryview(self._next(self._blocks))
                self.read_bytes += len(self._block)
                if not self._block:
                    raise _beyond_part()
            piece = self._block[offset - self._start :][:length]
            offset, length = offset + len(piece), length - len(piece)
            yield piece

    def _next(self, blocks: Iterator[Block]) -> Block:
        try:
            return next(blocks, b"")
        except READ_ERRORS as error:
            self.failure = self._source.tolerate(error)
        self._blocks = self._open(0)
        return next(self._blocks, b"")

    def _is_far(self, offset: int) -> bool:
        return self._source.has_ranges and not self.failure and offset > self._start + len(self._block) + GAP_BYTES_MAX

    def _open(self, offset: int) -> Generator[Block]:
        self.close()
        self._block = memoryview(b"")
        self._start = 0
        if self.failure:
            return self._source.remains(self.part)
        if not self._source.has_ranges:
            return self._source.blocks(self.part)
        if self._end > self.part.size:
            raise _beyond_part()
        self._start = offset
        return self._source.blocks(self.part, offset, self._end)

    def is_verified(self, piece: _Piece) -> bool:
        """Whether the agent verifies all of a file's content, so that it need not be hashed again."""
        is_whole_part = piece.length == self.part.size and not piece.held
        return is_whole_part and not self.failure and self._source.hashes.get(self.part) == piece.entry.text

    def close(self) -> None:
        if self._blocks is not None:
            self._blocks.close()


class Staging:
    """Creates entries below `top`. Methods raise OSError, CommandError and InvalidSnapshotError."""

    def __init__(self, top: str, source: Source, index: Index, destination: str = "") -> None:
        """`destination` is named if its disk lacks space. By default, it is the directory with `.spore-restore`."""
        self._top, self._source, self._index = top, source, index
        self._destination = destination or top.rpartition(f"/{RESTORING}/")[0] or top
        self._marks = Marks(f"{top}/{UNFINISHED}")
        self._failed = threading.Event()
        self._files = FileLayer()

    def fill(self, entries: Sequence[Entry]) -> int:
        """Make the entries exist and sync them. Return the bytes that were read from parts.

        If the source `salvages`, the files that it has in `missing` afterwards are not valid; see `discard`.
        """
        done, held = self._clean({entry.path: entry for entry in entries})
        files = [entry for entry in entries if entry.type == "f"]
        pieces = self._pieces([entry for entry in files if entry.path not in done], held)
        needed_bytes = sum(piece.length - piece.held for some in pieces.values() for piece in some)
        require_space(self._destination, needed_bytes, self._source.name)
        self._source.expect(needed_bytes)
        folders = {entry.path if entry.type == "d" else entry.path.rpartition("/")[0] for entry in entries}
        modes = {entry.path: entry.mode & 0o777 | 0o700 for entry in entries}  # they stay where `chmod` is refused
        for folder in sorted({*folders, UNFINISHED}):
            os.makedirs(f"{self._top}/{folder}", modes.get(folder, 0o777), exist_ok=True)
        read_bytes = self._unpack_all(pieces)
        missing = self._source.missing
        for entry in files:
            if entry.path not in missing and (entry.path in done or not _is_one_piece(entry)):
                try:
                    read_bytes += self._finish_or_repeat(entry, verify=entry.path not in done)
                except InvalidSnapshotError as error:
                    missing[entry.path] = self._source.tolerate(error)
        for entry in entries:
            if entry.type == "l":
                os.symlink(entry.text, f"{self._top}/{entry.path}")
                set_mtime(f"{self._top}/{entry.path}", entry.mtime_ns)
        self._sync([entry for entry in files if entry.path not in missing])
        return read_bytes

    def discard(self, paths: Iterable[str]) -> None:
        """Delete the beginnings of missing files, so that they are not published with their directories."""
        for path in paths:
            with suppress(FileNotFoundError):
                os.unlink(f"{self._top}/{path}")

    def _unpack_all(self, pieces: dict[Part, list[_Piece]]) -> int:
        return sum(in_threads(self._unpack, pieces.items(), self._failed, self._source.parts_at_once))

    def _finish_or_repeat(self, entry: Entry, verify: bool) -> int:
        """Finish a file. If an earlier attempt's bytes are damaged, write it again and return the bytes read."""
        try:
            self._finish(entry, verify)
            return 0
        except InvalidSnapshotError:
            if not self._marks.forget(entry):
                raise
        os.unlink(f"{self._top}/{entry.path}")
        read_bytes = self._unpack_all(self._pieces([entry], {}))
        self._finish(entry, verify)
        return read_bytes

    def _clean(self, wanted: dict[str, Entry]) -> tuple[set[str], dict[str, int]]:
        """Delete what an earlier attempt left that is not wanted now.

        Returns the files that are already right, and how many bytes each unfinished one has.
        """
        done: set[str] = set()
        held: dict[str, int] = {}
        unfinished = {_unfinished_path(entry): entry for entry in wanted.values() if _is_resumable(entry)}
        os.makedirs(self._top, 0o700, exist_ok=True)
        marked = self._marks.load(filter(_is_marked, wanted.values()), self._top)

        def may_be_folder(path: str) -> bool:
            return path not in wanted or wanted[path].type == "d"

        for path, found in list(walk(self._top, enters=may_be_folder)):
            entry = wanted.get(path)
            if found.is_dir(follow_symlinks=False):
                if not may_be_folder(path):
                    shutil.rmtree(found.path)
            elif entry is not None and entry.type == "f" and is_copy_of(entry, found.path):
                done.add(path)
            elif path in unfinished and _may_continue(found, unfinished[path]):
                held[unfinished[path].path] = found.stat().st_size
            elif found.path not in marked or not found.is_file(follow_symlinks=False):
                os.unlink(found.path)
        remove_empty_folders(self._top)
        return done, held

    def _pieces(self, files: Sequence[Entry], held: dict[str, int]) -> dict[Part, list[_Piece]]:
        pieces: dict[Part, list[_Piece]] = defaultdict(list)
        for entry in files:
            at = 0
            for number, offset, length in entry.extents:
                part = self._index.parts.get(number)  # a hole has none
                written = 0 if part is None else min(length, max(0, self._marks.earlier(entry, part) - offset))
                if part is not None and written < length:
                    rest = offset + written, length - written, at + written
                    pieces[part].append(_Piece(*rest, entry, held.get(entry.path, 0)))
                at += length
        return dict(sorted(pieces.items(), key=lambda item: -item[0].size))

    def _unpack(self, wanted: tuple[Part, list[_Piece]]) -> int:
        """Write all wanted ranges of one part, and return the bytes that were read. Runs in a thread."""
        part, pieces = wanted
        end = max(piece.offset + piece.length for piece in pieces)
        with closing(PartReader(self._source, part, end)) as reader:
            for piece in sorted(pieces, key=lambda piece: piece.offset):
                if self._failed.is_set():
                    break
                try:
                    self._write(reader, piece)
                except InvalidSnapshotError as error:
                    self._source.missing[piece.entry.path] = reader.failure or self._source.tolerate(error)
            return reader.read_bytes

    def _write(self, reader: PartReader, piece: _Piece) -> None:
        entry, target = piece.entry, f"{self._top}/{piece.entry.path}"
        path = f"{self._top}/{_unfinished_path(entry)}" if _is_resumable(entry) else target
        fd = os.open(path, CREATE, entry.mode & 0o777 | 0o600)
        try:
            is_right = self._copy(reader, piece, fd)
            if self._failed.is_set() or not _is_one_piece(entry):
                return
            if is_right:
                if path != target:
                    os.rename(path, target)
                set_attributes(fd, entry)
                return
        except InvalidSnapshotError:
            if path == target and not _is_marked(entry):  # no later attempt continues it
                Path(path).unlink(missing_ok=True)
            raise
        finally:
            os.close(fd)
        os.unlink(path)
        if not piece.held:
            raise _wrong_content(entry)
        self._write(reader, piece._replace(held=0))  # a crash of the machine may have damaged the earlier bytes

    def _copy(self, reader: PartReader, piece: _Piece, fd: int) -> bool:
        """Write the missing bytes of a piece, unless another thread fails. Return whether it has its file's hash."""
        is_whole_part = _is_resumable(piece.entry) and piece.length == reader.part.size
        if is_whole_part and self._source.has_unordered and not reader.failure:
            file = UnorderedFile(fd, reader.part, self._source, self._files, self._failed)
            try:
                if file.download(piece.entry.text, piece.held):
                    return file.is_right()
            except AgentResponseError as error:  # a read in order also tries the other sources
                if error.code in (*LOCAL_CODES, Code.BUCKET_UNAVAILABLE):
                    raise
            finally:
                reader.read_bytes += file.read_bytes
        return self._copy_in_order(reader, piece, fd)

    def _copy_in_order(self, reader: PartReader, piece: _Piece, fd: int) -> bool:
        hasher = blake3()
        for earlier in blocks(fd, 0, piece.held):
            hasher.update(earlier)
        at = unsynced = piece.at + piece.held
        for block in reader.range(piece.offset + piece.held, piece.length - piece.held):
            if self._failed.is_set():
                break
            if not reader.is_verified(piece):
                hasher.update(block)
            at += self._files.pwrite(fd, block, at)
            if at - unsynced >= WRITE_BACK_BYTES:
                start_write_back(fd, unsynced, at - unsynced)
                unsynced = at
                self._mark(reader, piece, at)
        self._mark(reader, piece, at)
        return reader.is_verified(piece) or hasher.hexdigest() == piece.entry.text

    def _mark(self, reader: PartReader, piece: _Piece, at: int) -> None:
        if _is_marked(piece.entry):
            self._marks.write(piece.entry, reader.part, piece.offset + at - piece.at)

    def _finish(self, entry: Entry, verify: bool) -> None:
        path = f"{self._top}/{entry.path}"
        with open_descriptor(path, CREATE if verify else FILE_FLAGS, entry.mode & 0o777 | 0o600) as fd:
            if verify:
                os.ftruncate(fd, entry.size)
                if not is_copy_of(entry, path):
                    raise _wrong_content(entry)
            set_attributes(fd, entry)

    def _sync(self, files: Sequence[Entry]) -> None:
        with open_descriptor(self._top, os.O_RDONLY | os.O_DIRECTORY) as fd:
            if len(files) > SYNCED_ALONE_MAX and self._files.syncfs(fd):
                return
            for entry in files:
                if entry.mode & stat.S_IRUSR:
                    with open_descriptor(f"{self._top}/{entry.path}", os.O_RDONLY) as file:
                        os.fsync(file)
            flush_drive(fd)


def set_attributes(target: int | str, entry: Entry) -> None:
    set_mode(target, entry.mode & (FOLDER_MODES if entry.type == "d" else FILE_MODES))
    set_mtime(target, entry.mtime_ns)


def _is_one_piece(entry: Entry) -> bool:
    return len(entry.extents) == 1 and entry.extents[0][0] != HOLE


def _is_resumable(entry: Entry) -> bool:
    return _is_one_piece(entry) and entry.size > PACKED_BYTES_MAX


def _is_marked(entry: Entry) -> bool:
    return len(entry.extents) > 1 and entry.size > PACKED_BYTES_MAX


def _unfinished_path(entry: Entry) -> str:
    return f"{UNFINISHED}/{blake3(os.fsencode(entry.text + entry.path)).hexdigest()}"


def _may_continue(found: os.DirEntry[str], entry: Entry) -> bool:
    return found.is_file(follow_symlinks=False) and found.stat().st_size <= entry.size


def _beyond_part() -> InvalidSnapshotError:
    return InvalidSnapshotError("a part is shorter than its listing says")


def _wrong_content(entry: Entry) -> InvalidSnapshotError:
    return InvalidSnapshotError(f"the content of {entry.path[:80]!r} does not match its hash")
