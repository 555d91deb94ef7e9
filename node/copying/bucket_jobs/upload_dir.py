"""Lists a directory in S3's key order, and opens its files as upload sources."""

import heapq
import json
import os
import secrets
import stat
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path
from tempfile import TemporaryFile

from node.base.files.stability import is_database
from node.copying.bucket_jobs.jobs import SHARED, TransferError
from node.copying.bucket_jobs.partition import Entry
from node.copying.mirror.endpoint.access import READ, Access, is_ours
from node.copying.mirror.endpoint.disk import digest_of, has_writer, is_settled
from node.copying.mirror.endpoint.sqlite_files import SQLITE_LOGS, database_of
from protocol.errors import Code, code_of
from storage import presence
from storage.mounts import mount_at, network_file_system

PARTIAL = ".spore-part-"  # prefix of the names of unfinished downloads
SORTED_MAX = 200_000  # names of one directory sorted in memory (20 MB); more are merge-sorted on disk
SETTLE_SECONDS, SETTLE_POLLS = 0.02, 110  # waiting for the file system's clock to tick, at worst 2 s


def walk(root: str, access: Access) -> Iterator[Entry]:
    """Yield all files, following symlinks to files. An unreadable path yields an entry with an error message."""
    narrows, folders = access.narrows_below(root, READ), [("", _names(root))]
    while folders:
        below, names = folders[-1]
        try:
            name = next(names, None)
        except OSError as problem:
            if not below:
                raise TransferError(f"{root} cannot be read: {problem.strerror}", code_of(problem)) from None
            yield Entry(below, 0, problem=f"{root}/{below} cannot be read: {problem.strerror}")
            name = None
        if name is None:
            folders.pop()
        elif narrows and access.right(f"{root}/{below}{name}".rstrip("/")) < READ:
            continue
        elif name.endswith("/"):
            folders.append((below + name, _names(f"{root}/{below}{name}")))
        elif (entry := entry_of(f"{root}/{below}{name}", below + name)) is not None:
            yield entry


def entry_of(path: str, name: str) -> Entry | None:
    """Return the entry of a file, or None if it was just deleted."""
    try:
        status = os.stat(path)
    except OSError as problem:
        if isinstance(problem, FileNotFoundError) and not os.path.islink(path):
            return None
        return Entry(name, 0, problem=f"{path} cannot be read: {problem.strerror}")
    if stat.S_ISREG(status.st_mode):
        return Entry(name, status.st_size)
    what = "a link to a directory" if stat.S_ISDIR(status.st_mode) else "a special file"
    return Entry(name, 0, problem=f"{path} is {what}, which a bucket cannot store")


def _names(folder: str) -> Iterator[str]:
    """Yield sorted names. Directories get a trailing slash, because a bucket lists `a/b` after `a.txt`."""
    with os.scandir(folder) as found:
        wanted = (each for each in found if not (is_ours(each.name) or each.name.startswith(PARTIAL)))
        yield from in_order(each.name + "/" * each.is_dir(follow_symlinks=False) for each in wanted)


def in_order(names: Iterable[str]) -> Iterator[str]:
    rest, runs = iter(names), []
    with ExitStack() as files:
        while len(run := sorted(islice(rest, SORTED_MAX))) == SORTED_MAX:
            file = files.enter_context(TemporaryFile("w+"))
            file.writelines(f"{json.dumps(name)}\n" for name in run)
            file.seek(0)
            runs.append(map(json.loads, file))
            run.clear()
        yield from heapq.merge(run, *runs)


class FileSource:
    """An open file to upload. `check` raises if its stat has changed since it was opened. Close it after use."""

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor, self._path = descriptor, path
        self.status = os.fstat(descriptor)
        self.version = _version(self.status)  # includes the ctime, which programs cannot set back

    @property
    def size(self) -> int:
        return self.status.st_size

    def read_into(self, view: memoryview, offset: int) -> int:
        filled = 0
        while filled < len(view) and (count := os.preadv(self._descriptor, [view[filled:]], offset + filled)):
            filled += count
        return filled

    def check(self) -> None:
        if _version(os.fstat(self._descriptor)) != _version(self.status):
            raise TransferError(f"{self._path} changed while it was read", Code.FILE_CHANGING)

    def close(self) -> None:
        os.close(self._descriptor)


def opened(path: str, access: Access) -> FileSource:
    """Open a file, checking permissions on the path after symlink resolution. Raises TransferError and OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        if access.who and access.right(os.readlink(f"/proc/self/fd/{descriptor}")) < READ:
            raise TransferError(f"{path} leads out of the workspace and the `allowed_paths`", Code.PERMISSION_DENIED)
        source = FileSource(descriptor, path)
        if not stat.S_ISREG(source.status.st_mode):
            raise TransferError(f"{path} is not a regular file, so a bucket cannot store it", Code.UNSUPPORTED_FILE)
        if belongs_to_database_in_use(descriptor, os.path.realpath(path)):
            raise TransferError(
                f"{path} is a database in use; `spore put` takes a consistent snapshot", Code.FILE_IN_USE
            )
        if has_writer(descriptor):  # a write through a memory map may leave the stat as it is
            source.version += f"-{digest_of(descriptor, source.size)[:16]}"
        for _ in range(SETTLE_POLLS):
            if is_settled(source.status):
                break
            time.sleep(SETTLE_SECONDS)
    except BaseException:
        os.close(descriptor)
        raise
    return source


def belongs_to_database_in_use(descriptor: int, path: str) -> bool:
    """Whether a file is a database in use, or its log, which SQLite would replay onto any other version."""
    database = database_of(path)
    if not os.path.isfile(database):
        return _has_log(descriptor, path)
    with open(database, "rb") as file:
        return _has_log(file.fileno(), database)


def _has_log(descriptor: int, path: str) -> bool:
    return is_database(descriptor) and any(_has_bytes(path + log) for log in SQLITE_LOGS)


def view_of(path: str) -> str:
    """Return an ID that is equal on nodes that share this directory. If unsure, IDs differ and work repeats."""
    there = next(each for each in (Path(path), *Path(path).parents) if presence.exists(each))
    status, place = there.stat(), ""
    with suppress(OSError):
        if kind := network_file_system(there):
            place = f"{SHARED} {kind} {mount_at(there).source}"
        else:
            place = f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {status.st_dev}"
    return f"{place or secrets.token_hex(8)} {status.st_ino} {os.path.relpath(path, there)}"


def _version(status: os.stat_result) -> str:
    return f"{status.st_size}-{status.st_mtime_ns}-{status.st_ctime_ns}-{status.st_ino}"


def _has_bytes(path: str) -> bool:
    return presence.may_exist(path) and os.path.getsize(path) > 0
