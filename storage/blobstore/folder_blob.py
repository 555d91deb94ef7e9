"""Reads a directory as an archive, without writing the archive to disk."""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from protocol.values import Place
from storage.archive.layout import Layout
from storage.archive.tree import Tree, clamp_time_ns
from storage.blobstore.detaching import KeptFiles
from storage.errors import BlobChangedError, failure
from storage.portable.headers import ZEROS


class ArchiveBlob(ABC):
    """Serves any range of an archive from its headers and `read_file`."""

    layout: Layout

    @property
    def size(self) -> int:
        return self.layout.size

    def read_into(self, view: memoryview, offset: int) -> int:
        wanted = view[: max(0, self.size - offset)]
        index, done = self.layout.at(offset), 0
        while done < len(wanted):
            done += self._read_entry(wanted[done:], index, offset + done)
            index += 1
        return done

    def check(self) -> None:  # noqa: B027
        """Do nothing: each file is already checked for changes right after it is read."""

    def fileno(self) -> int:
        return -1

    def close(self) -> None:  # noqa: B027
        """Do nothing, unless files stay open between reads."""

    def _read_entry(self, view: memoryview, index: int, offset: int) -> int:
        """Fill the view from one entry's header, content and padding. Return the byte count."""
        layout = self.layout
        if index == len(layout.contents):
            return fill_from(view, layout.end, offset - layout.begins[-1])
        done = 0
        if offset < layout.contents[index]:
            done = fill_from(view, layout.before(index), offset - layout.begins[index])
        entry = layout.listing.entries[index]
        at = offset + done - layout.contents[index]
        if done < len(view) and at < entry.size:
            piece = view[done : done + entry.size - at]
            self.read_file(piece, index, at)
            done, at = done + len(piece), at + len(piece)
        if done < len(view):
            done += fill_from(view[done:], ZEROS[: -entry.size % len(ZEROS)], at - entry.size)
        return done

    @abstractmethod
    def read_file(self, view: memoryview, index: int, offset: int) -> None:
        """Fill the view from the content of an entry."""


class FolderBlob(ArchiveBlob):
    """Reads a directory as a tar archive. Each file is opened on demand, and checked for changes after the read."""

    def __init__(
        self,
        place: Place,
        folder: Path,
        tree: Tree,
        layout: Layout,
        changed: Callable[[Place, str], None],
        from_disk: bool = False,
    ) -> None:
        """With `from_disk`, each file's cached pages are dropped at its first byte, so read sequentially."""
        self.place = place
        self.layout = layout
        self._folder = os.fspath(folder).rstrip("/")
        self._tree = tree
        self._changed = changed
        self._files = KeptFiles()
        self.from_disk = from_disk

    def close(self) -> None:
        self._files.close()

    def read_file(self, view: memoryview, index: int, offset: int) -> None:
        path = self.layout.listing.entries[index].path
        try:
            target = self._tree.linked.get(path)
            fd = target.open() if target else self._files.open(f"{self._folder}/{path}")
            try:
                if self.from_disk and not offset:
                    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
                done = 0
                while done < len(view) and (count := os.preadv(fd, [view[done:]], offset + done)):
                    done += count
                self._require(fd, index)
            finally:
                os.close(fd)
        except FileNotFoundError, NotADirectoryError:
            raise self._broken(f"{path[:80]} was removed") from None
        except OSError as error:
            raise failure(error, f"read {self.place.path}{path[:80]}") from error

    def _require(self, fd: int, index: int) -> None:
        status = os.fstat(fd)
        if self._tree.stamp(index) != (status.st_ino, status.st_size, clamp_time_ns(status.st_mtime_ns)):
            raise self._broken(f"{self.layout.listing.entries[index].path[:80]} was changed")

    def _broken(self, why: str) -> BlobChangedError:
        self._changed(self.place, f"{self.place.path}: {why}")
        return BlobChangedError(f"{self.place.path} no longer has its recorded content: {why}")


class RearrangedBlob(ArchiveBlob):
    """A delta base: an older directory version's files at the newer archive's offsets, padded with zeros."""

    def __init__(self, older: FolderBlob, layout: Layout) -> None:
        self.layout = layout
        self._older = older

    def has_moved(self, offset: int) -> bool:
        """Return whether the entry at this offset exists in the older version with another chunk alignment."""
        index = self.layout.at(offset)
        before = self._before(index) if index < len(self.layout.contents) else None
        return (
            before is not None and (self.layout.contents[index] - self._older.layout.contents[before]) % CHUNK_BYTES > 0
        )

    def read_file(self, view: memoryview, index: int, offset: int) -> None:
        before, count = self._before(index), 0
        if before is not None and (left := self._older.layout.listing.entries[before].size - offset) > 0:
            count = min(left, len(view))
            self._older.read_file(view[:count], before, offset)
        view[count:] = bytes(len(view) - count)

    def _before(self, index: int) -> int | None:
        return self._older.layout.index_of(self.layout.listing.entries[index].path)


def fill_from(view: memoryview, content: bytes, offset: int) -> int:
    """Copy as much of the content after an offset as fits into a view, and return the byte count."""
    piece = content[offset : offset + len(view)]
    view[: len(piece)] = piece
    return len(piece)
