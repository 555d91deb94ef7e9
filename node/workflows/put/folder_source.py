"""A folder that `spore put` reads: its archive, in blocks, as the agent keeps it."""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from pathlib import Path

from node.ipc.address import BLOCK_BYTES
from node.ipc.errors import EXIT_USAGE, CommandError
from node.workflows.get.untar import unpack_archive
from node.workflows.put.sources import Source, SourceChanged, SourceFailed
from protocol.names import SQLITE_SIDECARS
from protocol.values import Place
from storage.archive.layout import Layout
from storage.archive.tree import Tree, read_tree, with_link_targets
from storage.blobstore.folder_blob import FolderBlob
from storage.errors import LEFT_BEHIND, BlobChangedError, StoreError


class OpenedFolder:
    """An open source as `sources.Opened` is one."""

    snapshot = False

    def __init__(self, source: Source, tree: Tree) -> None:
        assert source.path is not None, "a folder has one"
        self.source = source
        self._tree = tree
        nowhere = Place(f"{source}/", bytes(32), 0, 0, 0, 0)
        self._blob = FolderBlob(nowhere, source.path, tree, Layout(tree.listing), lambda place, why: None)
        self.size = self._blob.size
        self.mode = tree.listing.mode
        self.mtime_ns = max([tree.mtime_ns, *(each.linked_ns for each in tree.linked.values())]) or time.time_ns()

    def whole(self) -> bytes:
        return b"".join(map(bytes, self.blocks()))

    def blocks(self) -> Iterator[memoryview]:
        """The last one is held back until the folder is known to have stood still."""
        view, offset = memoryview(bytearray(BLOCK_BYTES)), 0
        while offset < self.size:
            try:
                count = self._blob.read_into(view, offset)
            except BlobChangedError:
                raise SourceChanged(self.source) from None
            except StoreError as error:
                raise SourceFailed(f"{self.source} cannot be read: {error}") from error
            offset += count
            if offset == self.size and _read(self.source).mark != self._tree.mark:
                raise SourceChanged(self.source)
            yield view[:count]


def opened_folder(source: Source) -> AbstractContextManager[OpenedFolder]:
    """A folder, on the disk or in the archive that comes through standard input. Raises SourceFailed."""
    return _unpacked(source) if source.path is None else _opened(source)


@contextmanager
def _opened(source: Source) -> Iterator[OpenedFolder]:
    """Raises SourceFailed for what cannot be one artifact."""
    tree = _read(source)
    if tree.left_out:
        path, why = next(iter(tree.left_out.items()))
        others = f", and so for {len(tree.left_out) - 1} more" if len(tree.left_out) > 1 else ""
        raise SourceFailed(f"{path!r} in {source} {why}{others}; a folder is put whole, so move it out", EXIT_USAGE)
    names = {entry.path for entry in tree.listing.entries}
    for name in names:
        if any(name + suffix in names for suffix in SQLITE_SIDECARS):
            raise SourceFailed(f"{name!r} in {source} is a database in use, {LEFT_BEHIND}, or put it alone", EXIT_USAGE)
    yield OpenedFolder(source, tree)


@contextmanager
def _unpacked(source: Source) -> Iterator[OpenedFolder]:
    """The folder whose tar archive comes through standard input, packed or not."""
    with tempfile.TemporaryDirectory(prefix="spore-put-") as made:
        try:
            unpack_archive(sys.stdin.buffer, Path(made))
        except OSError as error:
            raise SourceFailed(
                f"{source} cannot be kept in the temporary folder ({error.strerror}); make room there, or set TMPDIR"
            ) from error
        except CommandError as error:
            raise SourceFailed(error.message, error.exit_code) from error
        with _opened(replace(source, path=Path(made))) as folder:
            yield folder


def _read(source: Source) -> Tree:
    assert source.path is not None, "a folder has one"
    try:
        return with_link_targets(source.path, read_tree(source.path))
    except OSError as error:
        raise SourceFailed(f"{error.filename} cannot be read ({error.strerror})", EXIT_USAGE) from error
