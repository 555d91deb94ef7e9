"""A folder as the tar archive that agents keep of it, and back. The format is in docs/formats.md.

Its bytes are part of the folder's digest, and an agent refuses any others: they are those of `storage.archive.layout`,
which cannot be imported here. A test holds the two equal.
"""

from __future__ import annotations

import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO, cast

from spore.errors import Damaged, Refused
from spore.headers import BLOCK, ZEROS, Entry, comment, header, padding
from spore.link_targets import DANGLING, WEIGHTS, LinkError, LinkTarget, resolve
from spore.local_socket import BLOCK_BYTES

CHUNK_BYTES = 1 << 20
ALIGNED_BYTES = 16 << 20  # a file of this size begins at the border of a chunk
ENTRIES_MAX = 1_000_000  # an agent takes no more
SIDECARS = ("-wal", "-shm", "-journal")  # of an SQLite database in use

Stamps = dict[Entry, tuple[int, int]]  # inode and time of each


class Archive:
    """Of a folder as it is now. Raises Refused for what cannot be one artifact, and OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._stamps, self._linked = _read(folder)
        self._entries = sorted(self._stamps, key=lambda entry: os.fsencode(entry.path))
        self.mode = folder.stat().st_mode & 0o777
        self.mtime_ns = max((mtime_ns for _, mtime_ns in self._stamps.values()), default=0)
        _refuse_databases(folder, {entry.path for entry in self._entries})
        at = sum(len(before) + entry.size + -entry.size % BLOCK for entry, before in self._laid_out())
        self._end = _end(self._entries, self.mode, at)
        self.size = at + len(self._end)

    def blocks(self) -> Iterator[bytes]:
        """The last one is held back until the folder is known to have stood still. Raises Damaged if it has not."""
        gathered = bytearray()
        try:
            for piece in self._pieces():
                if len(gathered) + len(piece) > BLOCK_BYTES:
                    yield bytes(gathered)
                    gathered.clear()
                gathered += piece
            stood_still = _read(self._folder)[0] == self._stamps
        except FileNotFoundError:
            stood_still = False
        if not stood_still:
            raise changed(self._folder)
        yield bytes(gathered) + self._end

    def _laid_out(self) -> Iterator[tuple[Entry, bytes]]:
        """Each entry, and what stands before its content."""
        at = 0
        for entry in self._entries:
            before = header(entry)
            if entry.size >= ALIGNED_BYTES:
                gap = -(at + len(before)) % CHUNK_BYTES
                before = padding(gap + CHUNK_BYTES if gap == BLOCK else gap) + before
            at += len(before) + entry.size + -entry.size % BLOCK
            yield entry, before

    def _pieces(self) -> Iterator[bytes]:
        for entry, before in self._laid_out():
            yield before
            if entry.size:
                target = self._linked.get(entry.path)
                with open(target.open() if target else f"{self._folder}/{entry.path}", "rb", buffering=0) as file:
                    yield from exactly(file, entry.size, self._folder)
                yield ZEROS[: -entry.size % BLOCK]


def exactly(file: IO[bytes], size: int, path: Path) -> Iterator[bytes]:
    """So many bytes of a file. Raises Damaged when it has fewer."""
    while size:
        block = file.read(min(BLOCK_BYTES, size))
        if not block:
            raise changed(path)
        size -= len(block)
        yield block


def changed(path: Path) -> Damaged:
    return Damaged(f"{path} changed while it was read; put it once its writer is done")


def _read(folder: Path) -> tuple[Stamps, dict[str, LinkTarget]]:
    """Return the entries, and by path the files that links out of the folder lead to."""
    found: Stamps = {}
    linked: dict[str, LinkTarget] = {}
    waiting = [""]
    while waiting:
        above = waiting.pop()
        names = os.listdir(f"{folder}/{above}")
        if above and not names:
            found[Entry(above[:-1], os.stat(f"{folder}/{above}").st_mode & 0o777, 0, "folder")] = (0, 0)
        for path in (above + name for name in names):
            status = os.lstat(f"{folder}/{path}")
            if stat.S_ISDIR(status.st_mode):
                waiting.append(f"{path}/")
            elif stat.S_ISREG(status.st_mode):
                found[Entry(path, status.st_mode & 0o777, status.st_size)] = (status.st_ino, status.st_mtime_ns)
            elif not stat.S_ISLNK(status.st_mode):
                raise _not_whole(folder, path, "is no file")
            elif _stays_inside(path, target := os.readlink(f"{folder}/{path}")):
                if path.endswith(WEIGHTS) and not os.path.exists(f"{folder}/{path}"):
                    raise _not_whole(folder, path, DANGLING)
                found[Entry(path, 0o777, 0, "link", target)] = (0, 0)
            else:
                try:
                    linked[path] = _, status, mode, linked_ns = resolve(f"{folder}/{path}")
                except LinkError as error:
                    raise _not_whole(folder, path, str(error)) from None
                found[Entry(path, mode, status.st_size)] = (status.st_ino, max(status.st_mtime_ns, linked_ns))
        if len(found) > ENTRIES_MAX:
            raise Refused(f"{folder} has more than {ENTRIES_MAX:,} entries; divide it")
    return found, linked


def _not_whole(folder: Path, path: str, why: str) -> Refused:
    return Refused(f"{path!r} in {folder} {why}; a folder is put whole, so move it out")


def _stays_inside(path: str, target: str) -> bool:
    """`..` may stand only at the beginning: behind a name that is a link, it goes up from where that one leads."""
    parts = [part for part in target.split("/") if part not in ("", ".")]
    up = parts.count("..")
    return not target.startswith("/") and up <= path.count("/") and ".." not in parts[up:]


def _refuse_databases(folder: Path, paths: set[str]) -> None:
    for path in sorted(paths):
        if any(path + suffix in paths for suffix in SIDECARS):
            raise Refused(f"{path!r} in {folder} is a database in use; close it first, or put it alone")


def _end(entries: list[Entry], mode: int, at: int) -> bytes:
    """The listing, where it begins, the folder itself, and the end of any tar."""
    rows = [
        [e.path, e.mode, e.size, *(() if e.type == "file" else ("l" if e.target else "d", e.target))] for e in entries
    ]
    listing = json.dumps([1, mode, rows], separators=(",", ":")).encode()
    footer = comment(b"spore-folder 1 listing at %016d of %012d" % (at, len(listing)), flag=b"x")
    return comment(listing) + footer + header(Entry(".", mode, type="folder")) + 2 * ZEROS


def unpack(blocks: Iterator[bytearray], folder: Path) -> None:
    """Fill an empty folder from its archive, which is read once and to its end. Syncs nothing."""
    import tarfile

    stream, links = _Forward(blocks), []
    try:
        with tarfile.open(fileobj=cast("IO[bytes]", stream), mode="r:") as members:
            while (member := members.next()) is not None:
                if member.name == ".":
                    continue
                parts = set(member.name.split("/"))
                if parts & {"", ".", ".."} or (member.issym() and not _stays_inside(member.name, member.linkname)):
                    raise Damaged(f"{member.name[:80]!r} does not stay in its folder; nothing was kept")
                path = folder / member.name
                path.parent.mkdir(parents=True, exist_ok=True)
                if member.isdir():
                    path.mkdir(member.mode & 0o777 | 0o700, exist_ok=True)
                elif member.issym():
                    links.append((path, member.linkname))
                else:
                    with created(path, member.mode) as file:
                        file.writelines(stream.pieces(member.size))
    except tarfile.TarError as error:
        raise Damaged(f"the folder came garbled ({error}); nothing was kept, run `spore verify`") from None
    for _ in blocks:  # whether all was right is said after the last one
        pass
    for path, target in links:  # last, so that no file is written through one
        path.symlink_to(target)


def created(path: Path, mode: int) -> IO[bytes]:
    """A new file. A special bit, or a mode that shuts out its owner, is nothing to take from elsewhere."""
    return open(path, "xb", opener=lambda name, flags: os.open(name, flags, mode & 0o777 | 0o400))


class _Forward:
    """Blocks as a file in which `tarfile` may go on, and never goes back."""

    def __init__(self, blocks: Iterator[bytearray]) -> None:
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
        return b"".join(self.pieces(size))

    def tell(self) -> int:
        return self._at

    def seek(self, offset: int) -> None:
        self.read(offset - self._at)
