"""Extracts an untrusted tar archive in one pass. No member can write outside the directory or create a device."""

from __future__ import annotations

import os
import tarfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, cast

from .destination import Block, write_file
from .errors import ArchiveError
from .headers import Entry
from .tar_format import problem_of

READ_BYTES = 1 << 20

# Creates a member's file, given its path, content and mode, and its offset and size in the archive.
WriteMember = Callable[[Path, Iterator[Block], int, int, int], None]


def _write_member(path: Path, blocks: Iterator[Block], mode: int, _offset: int, _size: int) -> None:
    write_file(path, blocks, mode)


def extract_stream(stream: IO[bytes], folder: Path) -> int:
    """Extract an archive, compressed or not, into an empty directory. Return the number of files."""
    return _extract(stream, "r|*", folder)


def extract_blocks(blocks: Iterator[Block], folder: Path, write: WriteMember = _write_member) -> int:
    """Extract an uncompressed archive into an empty directory, without copying the blocks in memory.

    Consumes all blocks, because a download is verified after its last one. Returns the number of files.
    """
    files = _extract(_BlockReader(blocks), "r:", folder, write)
    for _ in blocks:
        pass
    return files


def _extract(source: IO[bytes] | _BlockReader, mode: str, folder: Path, write: WriteMember = _write_member) -> int:
    files, links = 0, []
    try:
        with tarfile.open(None, mode, source, tarinfo=_Member) as archive:  # type: ignore[call-overload]
            for member in archive:
                name = os.path.normpath(member.name)
                if name == ".":
                    continue
                _check(member, name)
                path = folder / name
                path.parent.mkdir(parents=True, exist_ok=True)
                if member.isdir():
                    path.mkdir(member.mode & 0o777 | 0o700, exist_ok=True)
                elif member.issym():
                    links.append((path, member.linkname))
                elif member.islnk():
                    os.link(_hard_link_source(folder, member), path)
                elif isinstance(source, _BlockReader) and not member.issparse():
                    write(path, source.pieces(member.size), member.mode, source.tell(), member.size)
                else:
                    content = cast("IO[bytes]", archive.extractfile(member))
                    write_file(path, iter(partial(content.read, READ_BYTES), b""), member.mode)
                files += member.isfile() or member.islnk()
        for path, target in links:  # last, so that no file is written through a symlink
            path.symlink_to(target)
    except (tarfile.TarError, EOFError) as error:
        raise _invalid(f"this is not a complete tar archive ({error})") from error
    except FileExistsError as error:
        twice = error.filename2 or error.filename
        raise _invalid(f"{twice} appears twice in the archive, or this disk ignores case") from None
    return files


def _invalid(problem: str) -> ArchiveError:
    return ArchiveError(f"{problem}; nothing was kept", "data_damaged")


def _check(member: tarfile.TarInfo, name: str) -> None:
    supported = member.isfile() or member.isdir() or member.issym() or member.islnk()
    entry = Entry(name, 0, 0, "link" if member.issym() else "file", member.linkname)
    if problem := problem_of(entry) if supported else "is not a file, directory or link":
        raise _invalid(f"{member.name[:80]!r} {problem}")


def _hard_link_source(folder: Path, member: tarfile.TarInfo) -> Path:
    """Return the extracted file that a hard link refers to. No symlink exists yet, so the lexical check is enough."""
    source = Path(os.path.normpath(folder / member.linkname))
    if not source.is_relative_to(folder) or not source.is_file():
        raise _invalid(f"{member.name[:80]!r} is a link out of the folder")
    return source


class _Member(tarfile.TarInfo):
    @classmethod
    def fromtarfile(cls, source: tarfile.TarFile) -> _Member:
        """Reject a missing or garbled header, which `TarFile.next` would mistake for the end of the archive."""
        try:
            return super().fromtarfile(source)
        except tarfile.HeaderError as error:
            if type(error).__name__ != "EOFHeaderError":  # the real end: a block of zeros
                raise tarfile.ReadError(str(error)) from error
            raise


class _BlockReader:
    """Presents blocks to `tarfile` as a file that can only seek forward."""

    def __init__(self, blocks: Iterator[Block]) -> None:
        self._blocks, self._left, self._at = blocks, memoryview(b""), 0

    def pieces(self, size: int) -> Iterator[memoryview]:
        while size > 0:
            self._left = self._left or memoryview(next(self._blocks, b""))
            if not self._left:
                return
            piece, self._left = self._left[:size], self._left[size:]
            self._at, size = self._at + len(piece), size - len(piece)
            yield piece

    def read(self, size: int) -> bytes:
        return b"".join(map(bytes, self.pieces(size)))  # the next block may reuse a piece's memory

    def tell(self) -> int:
        return self._at

    def seek(self, offset: int) -> None:
        self.read(offset - self._at)
