"""Deletes a user's own file or directory that `retention.files.originals` has chosen, unless a program may need it.

A program can open or replace the file right after any check. The file therefore moves to `.spore/leaving/` first, where
no program opens it by its path, and is checked again there. If that check fails or the agent dies, it moves back.
"""

import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote, unquote

from protocol.names import LOG_OR_DATABASE, is_folder_path
from protocol.values import Place
from storage import presence
from storage.archive.tree import read_tree, remove_tree
from storage.blobstore.delta_base_cache import DeltaBaseCache
from storage.blobstore.file_io import Hashed, has_file, hash_file
from storage.blobstore.leases import OpenState, hold_back_openers, writer_of
from storage.blobstore.safe_paths import ensure_folder, path_below, rename_new_folder
from storage.blobstore.trees import Trees
from storage.errors import StoreError, storage_errors
from storage.files import FileLayer, opened
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import SQLITE_MAGIC
from storage.portable.writers import processes

LEAVING = "leaving"
KEPT = "delete_originals_after keeps"


@dataclass(eq=False)
class OriginalFiles:
    """Deletes the originals of one root. Thread-safe."""

    _files: FileLayer
    _trees: Trees
    _delta_bases: DeltaBaseCache

    def remove(self, place: Place) -> None:
        """Delete an original without the trash. Raises StoreError with the reason if it stays."""
        relpath = place.path.removesuffix("/")
        aside = self._trees.store.own / LEAVING / quote(relpath, safe="")
        self._delta_bases.drop(place.path)  # its descriptor would count as a reader's
        with storage_errors(f"delete the original {relpath}"):
            path = path_below(self._files, self._trees.store.root, relpath)
            self._check(place, path)
            ensure_folder(self._files, aside.parent)
            self._trees.places.note_removal(place.path)
            rename_new_folder(self._files, path, aside)
            try:
                self._files.fsync_dir(path.parent)  # meanwhile, an `open` that has already found the file completes
                self._check(place, aside)
            except Exception:
                self._put_back(aside)
                raise
            self._trees.places.drop(place.path)
            if not is_folder_path(place.path):
                self._files.unlink(aside)
                return
            draft = self._trees.temp_file()  # half a directory must never move back
            self._files.rename(aside, draft)
            remove_tree(draft)

    def recover(self) -> None:
        """At a start, return the originals whose second check a crash has interrupted. Raises OSError."""
        for aside in presence.entries(self._trees.store.own / LEAVING):
            self._put_back(aside)

    def _put_back(self, aside: Path) -> None:
        """Return a file to its path. If a program has created another one there, both stay."""
        path = path_below(self._files, self._trees.store.root, unquote(aside.name), make=True)
        try:
            rename_new_folder(self._files, aside, path)
        except FileExistsError:
            rename_new_folder(self._files, aside, path.with_stem(f"{path.stem}-{time.time_ns()}"))

    def _check(self, place: Place, path: Path) -> None:
        """Check that nobody has an original open, then its content, and then its stat, which shows later writes.

        The content counts because a write can keep the size and the time.
        """
        if is_folder_path(place.path):
            hashed = self._hash_unused_folder(place, path)
            tree = read_tree(path)
            has_same_stat = tree.mark == place.inode and not tree.left_out
        else:
            self._require_unused(place, path)
            with opened(self._files, path, FILE_FLAGS) as fd:
                hashed = hash_file(self._files, fd)
            has_same_stat = has_file(self._files, path, place)
        if hashed.digest != place.digest or not has_same_stat:
            raise StoreError(f"{KEPT} {place.path}: it has changed")

    def _hash_unused_folder(self, place: Place, path: Path) -> Hashed:
        real_path = path.resolve()
        for process in processes():
            with suppress(OSError):  # it has ended, or belongs to another user
                if Path(process, "cwd").readlink().is_relative_to(real_path):
                    raise StoreError(f"{KEPT} {place.path}: it is a program's working directory")
        tree = read_tree(path)
        for entry in tree.listing.entries:
            if entry.type == "file":
                self._require_unused(place, path / entry.path)
        return self._trees.hash(path, tree, self._trees.saved_layout(place.digest, tree))

    def _require_unused(self, place: Place, file: Path) -> None:
        with opened(self._files, file, FILE_FLAGS) as fd:
            writer = writer_of(fd)
            is_sqlite = self._files.pread(fd, len(SQLITE_MAGIC), 0) == SQLITE_MAGIC
            if is_sqlite or LOG_OR_DATABASE.search(f"/{file.name}"):
                why = f"{file.name} is a database or a log"
            elif writer is OpenState.UNKNOWN:
                why = "the agent sees who has a file open only on a local disk of Linux, and as its owner or root"
            elif writer is OpenState.NONE and hold_back_openers(fd):
                return
            else:
                why = "a program has it open"
        raise StoreError(f"{KEPT} {place.path}: {why}")
