"""Opens the sources of `spore put`: files, directories and standard input.

An SQLite database is sent as it is only while no program has it open, because its log may hold committed transactions.
Otherwise the CLI takes a snapshot. It does not leave that to the agent, which may lack the user's permissions.
"""

import os
import stat
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
lazy import shutil
lazy import tempfile
lazy from tempfile import TemporaryDirectory

from node.base.files.stability import is_database
from node.base.ipc.address import BLOCK_BYTES, INLINE_BYTES_MAX
from node.base.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError
from protocol.errors import Code, code_of
from storage import presence
from storage.portable.errors import DamagedError, FileError
from storage.portable.sources import (
    Archive,
    Piece,
    Span,
    changed_error,
    encode_source_path,
    file_pieces,
    passable,
    signature,
)
lazy from node.base.files.stability import has_log
lazy from node.sqlite.offline_copy import copy_in_use, copy_quiet
lazy from node.sqlite.openers import opened_here
lazy from node.sqlite.snapshot import SnapshotError
lazy from storage.blobstore.leases import OpenState, writer_of
lazy from storage.mounts import may_be_remote
lazy from storage.portable.extract import extract_stream

READS_MAX = 3  # attempts to read a small file that keeps changing
PIPED_MODE = 0o644


@dataclass(frozen=True, slots=True)
class Source:
    """One input of `spore put`. A `path` of None is standard input, which is a tar archive if `folder` is set."""

    path: Path | None
    kind: str
    name: str
    folder: bool = False
    default_name: bool = False  # the user has not chosen the name

    @property
    def encoded_path(self) -> str:
        """The input's absolute path, encoded for the artifact's metadata, or "" for standard input."""
        if self.path is None:
            return ""
        path = self.path.absolute()
        return encode_source_path(_real_directory(path.parent) / path.name)

    def __str__(self) -> str:
        return "standard input" if self.path is None else str(self.path)


@lru_cache(maxsize=64)  # one command may put ten thousand files of one directory
def _real_directory(directory: Path) -> Path:
    return directory.resolve()


class SourceError(CommandError):
    """One input of `spore put` cannot be read or stored. The command continues with the others."""


@dataclass(frozen=True, slots=True)
class Opened:
    """An opened input of `spore put`. A small one is already read into `inline`. `pieces` raises SourceError."""

    size: int
    mode: int
    mtime_ns: int
    read: Callable[[bool], Iterator[Piece]]
    inline: bytes | None = None
    folder: bool = False
    snapshot: bool = False
    passable: Sequence[Span] = ()  # the ranges that the agent may read from descriptors

    def pieces(self, passing: bool) -> Iterator[Piece]:
        try:
            yield from self.read(passing)
        except (FileError, OSError) as error:
            raise _source_error(error, EXIT_NOT_ACHIEVED) from error


@contextmanager
def opened(source: Source) -> Iterator[Opened]:
    """Open a source. A symlink to a directory is not followed. Raises SourceError."""
    with ExitStack() as stack:
        try:
            if source.path is None:
                found = _open_standard_input(source, stack)
            elif presence.is_dir(source.path) and not presence.is_symlink(source.path):
                found = _open_folder(source.path)
            else:
                found = _open_path(source, source.path, stack)
        except (FileError, OSError) as error:
            raise _source_error(error, EXIT_NOT_ACHIEVED if isinstance(error, DamagedError) else EXIT_USAGE) from error
        yield found


def _source_error(error: FileError | OSError, exit_code: int) -> SourceError:
    if isinstance(error, FileError):
        return SourceError(str(error), exit_code, code=Code(error.code))
    message = f"{error.filename or 'it'} cannot be read ({error.strerror}); check its name and permissions"
    return SourceError(message, exit_code, code=code_of(error))


def _open_folder(path: Path) -> Opened:
    archive = Archive(path)
    inline = b"".join(archive.blocks()) if archive.size <= INLINE_BYTES_MAX else None
    mtime_ns = archive.mtime_ns or time.time_ns()
    return Opened(archive.size, archive.mode, mtime_ns, archive.pieces, inline, True, passable=archive.passable())


def _open_path(source: Source, path: Path, stack: ExitStack) -> Opened:
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)  # O_NONBLOCK: reject a named pipe without waiting for it
    stack.callback(os.close, descriptor)
    status = os.fstat(descriptor)
    if stat.S_ISREG(status.st_mode):
        return _open_file(source, descriptor, path, status, stack)
    if stat.S_ISDIR(status.st_mode):
        problem = "is a symlink to a directory; put that directory itself"
    else:
        problem = "is not a regular file; pipe it into `spore put - --kind KIND --name NAME`"
    raise SourceError(f"{source} {problem}", EXIT_USAGE, code=Code.UNSUPPORTED_FILE)


def _open_file(source: Source, descriptor: int, path: Path, status: os.stat_result, stack: ExitStack) -> Opened:
    """Return the file itself or, for a database in use, a snapshot of its committed transactions."""
    mode = status.st_mode & 0o777
    if not is_database(descriptor):
        return _content(source, descriptor, status, mode)

    def is_closed() -> bool:
        return not has_log(os.path.realpath(path)) and writer_of(descriptor) is OpenState.NONE

    if is_closed():
        return _content(source, descriptor, status, mode, is_closed)
    copy = _snapshot(source, path, stack)
    return replace(_content(source, copy, os.fstat(copy), mode), snapshot=True)


def _snapshot(source: Source, path: Path, stack: ExitStack) -> int:
    """Return a descriptor of a temporary, consistent copy of a database in use."""
    try:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="spore-put-")))
        copy = copy_in_use if not may_be_remote(path) or opened_here(path) else copy_quiet
        copy(path, folder / "temp", folder / "copy")
        return stack.enter_context((folder / "copy").open("rb")).fileno()
    except (SnapshotError, OSError) as error:
        message = f"{source} is a database in use, and cannot be copied: {error}"
        raise SourceError(message, code=code_of(error)) from error


def _content(
    source: Source, descriptor: int, status: os.stat_result, mode: int, is_valid: Callable[[], bool] = lambda: True
) -> Opened:
    """Prepare to stream a large file. Read a small one now, and again if it changed."""
    for _ in range(READS_MAX):
        read = partial(file_pieces, descriptor, signature(status), source, is_valid)
        if status.st_size > INLINE_BYTES_MAX:
            return Opened(status.st_size, mode, status.st_mtime_ns, read, passable=passable(status.st_size))
        inline = os.pread(descriptor, status.st_size + 1, 0)
        before, status = status, os.fstat(descriptor)
        if len(inline) == status.st_size and signature(before) == signature(status) and is_valid():
            return Opened(status.st_size, mode, status.st_mtime_ns, read, inline)
        if status.st_size > INLINE_BYTES_MAX:
            break
    raise changed_error(source)


def _open_standard_input(source: Source, stack: ExitStack) -> Opened:
    """Open the file that standard input is redirected from, or buffer the input in the temp directory."""
    stream = sys.stdin.buffer
    if not source.folder:
        status = os.fstat(descriptor := stream.fileno())
        if stat.S_ISREG(status.st_mode) and os.lseek(descriptor, 0, os.SEEK_CUR) == 0:
            return _open_file(source, descriptor, _path_of(descriptor), status, stack)
    try:
        if source.folder:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spore-put-")))
            extract_stream(stream, folder)
        else:
            file = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the stack closes it
            shutil.copyfileobj(stream, file, BLOCK_BYTES)
            file.flush()
            descriptor = file.fileno()
    except OSError as error:
        message = f"{source} cannot be stored in the temp directory ({error.strerror}); free space there, or set TMPDIR"
        raise SourceError(message, code=code_of(error)) from error
    return _open_folder(folder) if source.folder else _content(source, descriptor, os.fstat(descriptor), PIPED_MODE)


def _path_of(descriptor: int) -> Path:
    try:
        return Path(os.readlink(f"/proc/self/fd/{descriptor}"))
    except OSError:
        return Path("/dev/stdin")
