"""What `spore put` reads: files and standard input, checked to hold still while they are read.

A file that begins as an SQLite database does is sent as it is only while nobody has it open: what a program has
committed may stand in the log beside it.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote

from node.ipc.address import BLOCK_BYTES, INLINE_BYTES_MAX
from node.ipc.errors import EXIT_USAGE, CommandError

READS_MAX = 3  # of a small file that changes meanwhile; a file that changes all the time is none to put
STATED_PATH_MAX = 1_800  # characters; an agent refuses a put with more than 2,048 bytes of metadata
DEFAULT_MODE = 0o644  # of what came through a pipe
DATABASE_MAGIC = b"SQLite format 3\0"  # as `node.ingest.stability` has it, which takes longer to import


@dataclass(frozen=True, slots=True)
class Source:
    """One thing to put. `path` None is standard input, which may be the archive of a `folder`."""

    path: Path | None
    kind: str
    name: str
    folder: bool = False

    @property
    def is_folder(self) -> bool:
        """Whether it is one artifact of many files. A link to a folder is not followed."""
        return self.folder if self.path is None else self.path.is_dir() and not self.path.is_symlink()

    @property
    def stated_path(self) -> str:
        """The absolute path, percent-encoded, for the meta field `source`; "" for standard input."""
        if self.path is None:
            return ""
        path = self.path.absolute()
        stated = quote(os.fsencode(_real_directory(path.parent) / path.name))
        return stated if len(stated) <= STATED_PATH_MAX else f"...{stated[-STATED_PATH_MAX:]}"

    def __str__(self) -> str:
        return "standard input" if self.path is None else str(self.path)


@lru_cache(maxsize=64)  # one command may put ten thousand files of one directory
def _real_directory(directory: Path) -> Path:
    return Path(os.path.realpath(directory))


class SourceFailed(CommandError):
    """A file that cannot be put; the others can."""


class SourceChanged(SourceFailed):
    """The file changed while its bytes were on their way: what was sent is not what it holds."""

    def __init__(self, source: Source) -> None:
        super().__init__(f"{source} changed while it was read; put it once its writer is done")


@dataclass(slots=True)
class Opened:
    """An open source: its size and mode, and its bytes. `database`: the path of one at rest, which must stay so;
    `snapshot`: the bytes are a copy of one in use."""

    source: Source
    descriptor: int
    size: int
    mode: int
    _found: os.stat_result
    database: Path | None = None
    snapshot: bool = False

    @property
    def mtime_ns(self) -> int:
        """When it was last modified."""
        return self._found.st_mtime_ns

    def whole(self) -> bytes:
        """The content of a small file."""
        for _ in range(READS_MAX):
            content = self._read_all()
            if content is not None:
                return content
            self._found = os.fstat(self.descriptor)
            self.size = self._found.st_size
            if self.size > INLINE_BYTES_MAX:
                break
        raise SourceChanged(self.source)

    def _read_all(self) -> bytes | None:
        content = os.pread(self.descriptor, self.size + 1, 0)
        return content if len(content) == self.size and not self._changed() else None

    def blocks(self) -> Iterator[memoryview]:
        """The content in blocks. The last one is held back until the file is known to have stood still."""
        buffer = bytearray(BLOCK_BYTES)
        view = memoryview(buffer)
        offset = 0
        while offset < self.size:
            count = os.preadv(self.descriptor, [view[: min(BLOCK_BYTES, self.size - offset)]], offset)
            offset += count
            if count == 0 or (offset == self.size and self._changed()):
                raise SourceChanged(self.source)
            yield view[:count]

    def _changed(self) -> bool:
        now = os.fstat(self.descriptor)
        if (now.st_size, now.st_mtime_ns) != (self._found.st_size, self._found.st_mtime_ns):
            return True
        if self.database is None:
            return False
        from node.workflows.put.databases import is_whole

        return not is_whole(self.descriptor, self.database)


@contextmanager
def opened(source: Source) -> Iterator[Opened]:
    """Open a source that is no folder. Raises SourceFailed."""
    if source.path is None:
        with _standard_input(source) as kept:
            yield kept
        return
    try:
        # O_NONBLOCK: a named pipe must be refused, not waited for. On regular files it means nothing.
        descriptor = os.open(source.path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise SourceFailed(
            f"{source} cannot be read ({error.strerror}); check its name and rights", EXIT_USAGE
        ) from error
    try:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode):
            raise SourceFailed(_no_file(source, found), EXIT_USAGE)
        with _settled(source, descriptor, source.path, found) as ready:
            yield ready
    finally:
        os.close(descriptor)


@contextmanager
def _settled(source: Source, descriptor: int, path: Path, found: os.stat_result) -> Iterator[Opened]:
    """The file itself or, of a database that is in use, a copy of all that was committed."""
    if os.pread(descriptor, len(DATABASE_MAGIC), 0) != DATABASE_MAGIC:
        yield Opened(source, descriptor, found.st_size, found.st_mode & 0o777, found)
        return
    from node.workflows.put.databases import SnapshotError, is_whole, snapshot

    if is_whole(descriptor, path):
        yield Opened(source, descriptor, found.st_size, found.st_mode & 0o777, found, database=path)
        return
    with ExitStack() as copies:
        try:
            copy = copies.enter_context(snapshot(path))
        except (SnapshotError, OSError) as error:
            raise SourceFailed(f"{source} is a database in use, and cannot be copied: {error}") from error
        made = os.fstat(copy)
        yield Opened(source, copy, made.st_size, found.st_mode & 0o777, made, snapshot=True)


def _no_file(source: Source, found: os.stat_result) -> str:
    if stat.S_ISDIR(found.st_mode):
        return f"{source} is a link to a folder, which is not followed; put that folder itself"
    return f"{source} is no regular file; pipe it into `spore put - --kind KIND --name NAME`"


@contextmanager
def _standard_input(source: Source) -> Iterator[Opened]:
    """Standard input: the file it is redirected from, or what comes through the pipe, kept in a nameless file."""
    stream = sys.stdin.buffer
    found = os.fstat(stream.fileno())
    if stat.S_ISREG(found.st_mode) and os.lseek(stream.fileno(), 0, os.SEEK_CUR) == 0:
        with _settled(source, stream.fileno(), _path_of(stream.fileno()), found) as ready:
            yield ready
        return
    import tempfile

    with tempfile.TemporaryFile() as kept:
        _copy(stream, kept, source)
        found = os.fstat(kept.fileno())
        yield Opened(source, kept.fileno(), found.st_size, DEFAULT_MODE, found)


def _path_of(descriptor: int) -> Path:
    """Where the file lies that standard input was redirected from."""
    try:
        return Path(os.readlink(f"/proc/self/fd/{descriptor}"))
    except OSError:
        return Path("/dev/stdin")


def _copy(stream: BinaryIO, kept: BinaryIO, source: Source) -> None:
    try:
        while block := stream.read(BLOCK_BYTES):
            kept.write(block)
        kept.flush()
    except OSError as error:
        raise SourceFailed(
            f"{source} cannot be kept in the temporary folder ({error.strerror}); make room there, or set TMPDIR"
        ) from error
