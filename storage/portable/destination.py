"""Verifies a download for `get` and writes it atomically: to a temp name, then fsync, rename, fsync of the parent.

The functions raise OSError if the disk fails. After any error the destination is unchanged, or already complete.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import IO, Any, Union

from .descriptors import open_descriptor
from .drive_cache import flush_drive
from .errors import DamagedError, DestinationError
from .sqlite_files import SIDECARS, SQLITE_MAGIC
from .walk import walk

Block = Union[bytes, bytearray, memoryview]
Write = Callable[..., None]  # has the arguments of `write_file`
HOLE_BYTES_MIN = 4096  # a shorter run of zeros saves no disk block
WRITE_BACK_BYTES = 16 << 20


def verified(blocks: Iterable[Block], header: dict[str, Any], hasher: Any) -> Iterator[Block]:
    """Pass blocks through, then raise DamagedError unless they have the header's size and BLAKE3 hash.

    `hasher` is None if the agent checks the hash, or if the package `blake3` is missing. A checkpoint of several hosts
    has no hash as a whole; the agent verifies each of its chunks.
    """
    size, hasher = 0, hasher if header.get("blake3") != "" else None
    for block in blocks:
        size += len(block)
        if hasher is not None:
            hasher.update(block)
        yield block
    if size != header["size"] or (hasher is not None and hasher.hexdigest() != header["blake3"]):
        raise DamagedError(
            f"{header['name']} failed verification (received {size:,} of {header['size']:,} bytes); nothing was kept, "
            "run `spore verify`",
            "checksum_mismatch",
        )


def write_file(path: Path, blocks: Iterable[Block], mode: int, *, sync: bool = False) -> None:
    """Create a file, with holes for blocks of zeros. The mode loses special bits, and the owner can always read."""
    with open(path, "xb", opener=lambda name, flags: os.open(name, flags, mode & 0o777 | 0o400)) as file:
        append_blocks(file, blocks, 0, sync=sync)


def append_blocks(file: IO[bytes], blocks: Iterable[Block], size: int, *, sync: bool) -> None:
    """Write at the end of a file that has `size` bytes, and is positioned there."""
    written = started = size
    for block in blocks:
        written += len(block)
        if len(block) >= HOLE_BYTES_MIN and not block[0] and bytes(len(block)).startswith(block):
            file.truncate(file.seek(len(block), os.SEEK_CUR))
        else:
            file.write(block)
        if written - started >= WRITE_BACK_BYTES:
            start_write_back(file.fileno(), started, written - started)
            started = written
    if sync:
        file.flush()
        os.fsync(file.fileno())
        flush_drive(file.fileno())


def start_write_back(descriptor: int, offset: int, size: int) -> None:
    """Let the disk work during the download, so that the final sync is short.

    The standard library lacks sync_file_range. On Linux this advice starts the write-back of dirty pages, and drops
    only those that are clean already (posix_fadvise(2)), so the file stays cached for its reader.
    """
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            os.posix_fadvise(descriptor, offset, size, os.POSIX_FADV_DONTNEED)


def save_file(
    target: Path, blocks: Iterator[Block], mode: int, *, any_sidecar: bool = False, write: Write = write_file
) -> None:
    """Create or replace a regular file. `write` creates the temp file.

    Raises DestinationError if the target is anything else, or has an SQLite log that is in use or would be applied to
    the new file. With `any_sidecar`, every `-wal`, `-shm` or `-journal` file counts as such a log.
    """
    is_database = False

    def checked() -> Iterator[Block]:
        nonlocal is_database
        first = next(blocks, b"")
        is_database = first[: len(SQLITE_MAGIC)] == SQLITE_MAGIC
        _require_replaceable(target, is_database, any_sidecar)
        yield from chain([first], blocks)

    _require_replaceable(target, is_database, any_sidecar)
    temp_file = _temp_name(target)
    try:
        write(temp_file, checked(), mode, sync=True)
        _require_replaceable(target, is_database, any_sidecar)  # a program may have opened the old database meanwhile
        _commit(temp_file, target)
    finally:
        with suppress(FileNotFoundError, NotADirectoryError):
            temp_file.unlink()


def _require_replaceable(target: Path, is_database: bool, any_sidecar: bool) -> None:
    if target.is_dir():
        raise DestinationError(f"{target} is a directory; name the file to write", "conflict")
    is_descriptor = target.is_symlink() and os.readlink(target).startswith(("/proc/", "/dev/fd/"))  # /dev/stdout
    if is_descriptor or (target.exists() and not target.is_file()):  # root could rename over /dev/null
        raise DestinationError(f"{target} is not a regular file; name another file", "unsupported_file")
    # Even an empty WAL may belong to a running program.
    logs = [suffix for suffix in (SIDECARS if any_sidecar else ["-wal"]) if os.path.lexists(f"{target}{suffix}")]
    with suppress(OSError):
        logs += ["-journal"] if is_database and os.path.getsize(f"{target}-journal") else []
    if logs:
        raise DestinationError(
            f"{target} was not written: {target}{logs[0]} is the log of a database, and SQLite would apply it to the "
            f"new file; stop its program and move {target.name} and {target.name}-* away, or name a new file",
            "file_in_use",
        )


def fsync_tree(folder: Path) -> None:
    for _, entry in walk(folder):
        if not entry.is_symlink():
            _fsync(Path(entry.path), is_last=False)
    _fsync(folder)


@contextmanager
def new_folder(
    target: Path, sync: Callable[[Path], None] = fsync_tree, temp_folder: Path | None = None
) -> Iterator[Path]:
    """Yield a temp directory that becomes `target` if the block succeeds. `sync` makes its contents durable.

    Raises DestinationError if the target exists and is not an empty directory.
    """
    import shutil

    if os.path.lexists(target) and (target.is_symlink() or not target.is_dir() or os.listdir(target)):
        raise DestinationError(f"{target} already exists; name a new directory", "conflict")
    temp_folder = temp_folder or _temp_name(target)
    try:
        temp_folder.mkdir()
        yield temp_folder
        sync(temp_folder)
        _commit(temp_folder, target)
    finally:
        shutil.rmtree(temp_folder, ignore_errors=True)


def _temp_name(target: Path) -> Path:
    """Return a name that watchers ignore. It has at most 215 bytes, however long the target's name is."""
    return target.parent / f".{target.name[:50]}.{os.urandom(4).hex()}.part"


def _commit(temp_path: Path, target: Path) -> None:
    temp_path.rename(target)
    _fsync(target.parent)


def _fsync(path: Path, is_last: bool = True) -> None:
    with open_descriptor(path, os.O_RDONLY) as descriptor:
        os.fsync(descriptor)
        if is_last:
            flush_drive(descriptor)
