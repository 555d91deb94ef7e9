"""Keeps the large files of an unfinished `spore get` beside its destination, so that the next one continues them.

A download is one stream of bytes: a file, or the archive of a directory. Each kept file is named by the stream's digest
and its own offset in the stream. The agent omits those ranges, and the command reads them from the kept files instead,
so the stream's hash covers them too.
"""

import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import sha256
from pathlib import Path
lazy from tempfile import TemporaryDirectory

from node.base.render.text import print_note
from storage.checkouts import GITIGNORE, hide_in_checkout
from storage.portable.attributes import set_mode
from storage.portable.destination import Block, append_blocks, write_file
from storage.portable.errors import DamagedError
from storage.portable.file_locks import lock_if_supported

KEPT_BYTES_MIN = 8 << 20  # a smaller file is downloaded again
RANGES_MAX = 1_500  # so that the request fits into one line; the largest are used
READ_BYTES = 1 << 20
LOCK = ".lock.part"  # watchers ignore hidden files with an extension

_KEPT = re.compile(r"\.([0-9a-f]+)-([0-9]+)\.part")


@contextmanager
def kept_files(target: Path, digest: str) -> Iterator[KeptFiles | None]:
    """Lock the kept files of a destination. Yields None if another user or command has them. Raises OSError."""
    folder = _folder_for(target)
    with ExitStack() as stack:
        if not _lock(folder, stack):
            yield None
            return
        kept = KeptFiles(folder, digest)
        try:
            yield kept
        finally:
            stack.close()  # NFS cannot remove a directory that has an open file
            if not kept.has_files():
                shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def work_folder(target: Path) -> Iterator[Path]:
    """Lock a folder beside a destination, which stays while one of its subfolders has entries. Raises OSError.

    If another user or command has that folder, this yields a temporary one.
    """
    folder = _folder_for(target)
    with ExitStack() as stack:
        if not _lock(folder, stack):
            yield Path(stack.enter_context(TemporaryDirectory(".part", ".", target.parent)))
            return
        try:
            yield folder
        except BaseException:
            if any(folder.glob("*/*")):
                note_kept_files(folder)
            raise
        finally:
            stack.close()
            if not any(folder.glob("*/*")):
                shutil.rmtree(folder, ignore_errors=True)


def note_kept_files(folder: Path) -> None:
    print_note(f"the same command continues from the files in {folder}")


def _folder_for(target: Path) -> Path:
    name_hash = sha256(os.fsencode(target.name)).hexdigest()[:8]
    return target.parent / f".{target.name[:50]}.{name_hash}.part"


def _lock(folder: Path, stack: ExitStack) -> bool:
    try:
        folder.mkdir(0o700, exist_ok=True)
        status = folder.lstat()
        if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
            with suppress(OSError):
                folder.rmdir()  # a mount may map the owner of the directory that was just created
            return False
        hide_in_checkout(folder)
        lock = stack.enter_context(open(folder / LOCK, "ab"))  # noqa: SIM115
    except OSError:
        return False
    return lock_if_supported(lock)


class KeptFiles:
    """The kept files of one stream. Methods raise OSError."""

    def __init__(self, folder: Path, digest: str) -> None:
        self.folder, self.digest = folder, digest
        self.tree = folder / "tree"  # for extracting a directory
        self._finished: list[tuple[Path, Path, int]] = []  # each kept file, with its final path and mode
        self.ranges: list[tuple[int, int]] = []  # ascending
        sizes = self._sizes()
        for start in sorted(sorted(sizes, key=sizes.__getitem__)[-RANGES_MAX:]):
            if not self.ranges or self.ranges[-1][1] <= start:
                self.ranges.append((start, start + sizes[start]))
        self._delete_others()

    @property
    def size_bytes(self) -> int:
        return sum(end - start for start, end in self.ranges)

    def has_files(self) -> bool:
        return bool(self._sizes())

    def _sizes(self) -> dict[int, int]:
        sizes = {}
        for found in os.scandir(self.folder):
            match = _KEPT.fullmatch(found.name)
            if match and match[1] == self.digest and found.is_file(follow_symlinks=False) and found.stat().st_size:
                sizes[int(match[2])] = found.stat().st_size
        return sizes

    def _path(self, offset: int) -> Path:
        return self.folder / f".{self.digest}-{offset}.part"

    def _delete_others(self) -> None:
        wanted = {LOCK, GITIGNORE, *(self._path(start).name for start, _ in self.ranges)}
        for found in list(os.scandir(self.folder)):
            if found.is_dir(follow_symlinks=False):
                shutil.rmtree(found.path)
            elif found.name not in wanted:
                os.unlink(found.path)

    def clear(self) -> None:
        self.ranges, self._finished = [], []
        self._delete_others()

    def spliced(self, received: Iterable[Block]) -> Iterator[Block]:
        """Yield the whole stream, given the bytes outside `ranges`."""
        blocks, block, at = iter(received), memoryview(b""), 0
        for start, end in self.ranges:
            while at < start:
                block = block or memoryview(next(blocks, b""))
                if not block:
                    return
                piece, block = block[: start - at], block[start - at :]
                at += len(piece)
                yield piece
            with self._path(start).open("rb") as file:
                while at < end:
                    if not (content := file.read(min(READ_BYTES, end - at))):
                        raise DamagedError(f"{file.name} was truncated during the download", "data_damaged")
                    at += len(content)
                    yield content
        if block:
            yield block
        yield from blocks

    def write_file(self, path: Path, blocks: Iterator[Block], mode: int, *, sync: bool) -> None:
        """Like `storage.portable.destination.write_file`, for a stream that is one file."""
        self._continue(path, blocks, mode, 0, sync)
        self.finish()

    def write_member(self, path: Path, blocks: Iterator[Block], mode: int, offset: int, size: int) -> None:
        """Write a file of an archive. A large one stays empty until `finish`."""
        is_kept = size >= KEPT_BYTES_MIN
        write_file(path, () if is_kept else blocks, mode)
        if is_kept:
            self._continue(path, blocks, mode, offset, sync=False)

    def _continue(self, path: Path, blocks: Iterator[Block], mode: int, offset: int, sync: bool) -> None:
        kept = self._path(offset)
        with open(os.open(kept, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, mode & 0o777 | 0o600), "wb") as file:
            size = file.seek(0, os.SEEK_END)
            append_blocks(file, _after(blocks, size), size, sync=sync)
        self._finished.append((kept, path, mode))

    def finish(self) -> None:
        """Move the kept files to their paths, once the stream is verified."""
        for kept, path, mode in self._finished:
            kept.rename(path)
            if not mode & stat.S_IWUSR:
                set_mode(path, stat.S_IMODE(path.stat().st_mode) & ~stat.S_IWUSR)
        self.ranges, self._finished = [], []


def _after(blocks: Iterator[Block], skipped_bytes: int) -> Iterator[Block]:
    for block in blocks:
        if len(block) > skipped_bytes:
            yield memoryview(block)[skipped_bytes:]
        skipped_bytes = max(0, skipped_bytes - len(block))
    if skipped_bytes:
        raise DamagedError("a file of the interrupted download is too long", "data_damaged")
