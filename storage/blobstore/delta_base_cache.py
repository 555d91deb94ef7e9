"""Keeps the previous save of a watched weights file open, as the delta base for sending the next save.

When a trainer saves `best.pth` again, the sender loses the previous version. An open descriptor keeps it without
writing anything, and a crash leaves nothing behind:

- A file that is replaced by rename uses extra space only from the rename until the transfers end.
- For a file that is overwritten in place, the private copy from its ingestion (a reflink, or up to `copy_max`) stays
  open. It uses the space of an older version, so it is kept only while the kind retains that version.

Durability does not depend on the cache. It is emptied when disk space is short (`DiskSpace.register_caches`), and an
entry is dropped when the user deletes its file.
"""

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from protocol.chunks import CHUNK_BYTES
from protocol.effects import PrivateCopy
from protocol.values import Digest, Place
from storage.blobstore.blobs import Blob, FileBlob
from storage.blobstore.ingest import Accepted
from storage.blobstore.safe_paths import StatSignature, same_file, signature_of
from storage.blobstore.store import Store
from storage.files import FileLayer
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS

WEIGHTS = (".pt", ".pth", ".safetensors", ".ckpt", ".bin", ".gguf", ".onnx", ".npy", ".npz", ".h5", ".msgpack")
PATHS_MAX = 32  # the most recent paths, two descriptors each; a training run has only a few
UNUSED_SECONDS = 120.0  # a replaced save is closed after this idle time; receivers ask for it immediately
SAVING_SECONDS = 600.0  # from the first byte of the next save until it is ingested


@dataclass(slots=True)
class _Save:
    """One version of a weights file, held open: the user's file, or a copy kept while version `instead_of` is."""

    place: Place  # the user's file
    fd: int
    stamp: StatSignature
    until_seconds: float
    instead_of: Digest | None


class DeltaBaseCache:
    """Keeps previous versions of weights files open as delta bases. Thread-safe. Falsy when empty."""

    def __init__(self, store: Store, is_recorded: Callable[[Digest], bool]) -> None:
        self._store = store
        self._is_recorded = is_recorded
        self.clock: Callable[[], float] = time.monotonic
        self._lock = threading.Lock()
        self._newest: dict[str, _Save] = {}  # by path, the oldest first
        self._replaced: dict[str, _Save] = {}

    def __bool__(self) -> bool:
        return bool(self._newest)

    def note(self, accepted: Accepted) -> Accepted:
        """Keep an ingested weights file open as a delta base, except in a shared root: NFS leaves `.nfs…` files."""
        place = accepted.place
        if place is None or self._store.shared or place.size <= CHUNK_BYTES or not place.path.lower().endswith(WEIGHTS):
            return accepted
        with self._lock:
            before = self._newest.pop(place.path, None)
            if save := self._opened(accepted, place, before):
                self._newest[place.path] = save
            # The same content may be ingested again while its transfers still need the base.
            is_repeat = save and before and before.place.digest == place.digest
            gone = [] if is_repeat else [self._replaced.pop(place.path, None)]
            if save and before and not is_repeat:
                before.until_seconds = self.clock() + UNUSED_SECONDS
                self._replaced[place.path] = before
            else:
                gone.append(before)
            if len(self._newest) > PATHS_MAX:
                gone += self._forget(next(iter(self._newest)))
        _close(gone)
        return accepted

    def open(self, digest: Digest) -> Blob | None:
        """Open the previous version of a weights file by digest; None if it is not cached or was modified."""
        with self._lock, suppress(OSError):
            for save in self._replaced.values():
                if save.place.digest == digest and signature_of(os.fstat(save.fd)) == save.stamp:
                    save.until_seconds = self.clock() + UNUSED_SECONDS
                    return FileBlob(FileLayer(), os.dup(save.fd), save.place, save.stamp, lambda place, why: None)
        return None

    def drop(self, path: str) -> None:
        with self._lock:
            gone = self._forget(path)
        _close(gone)

    def drop_all(self) -> None:
        with self._lock:
            gone = [save for path in list(self._newest) for save in self._forget(path)]
        _close(gone)

    def tidy(self) -> None:
        """Close the cached file versions that no transfer will need as a delta base. Call this every few seconds."""
        with self._lock:
            newest, replaced = dict(self._newest), dict(self._replaced)
        ended = [path for path, save in newest.items() if not self._is_awaited(save)]
        unused = [path for path, save in replaced.items() if not self._is_used(save)]
        with self._lock:
            gone = [save for path in ended if self._newest.get(path) is newest[path] for save in self._forget(path)]
            gone += [self._replaced.pop(path) for path in unused if self._replaced.get(path) is replaced[path]]
        _close(gone)

    def _opened(self, accepted: Accepted, place: Place, before: _Save | None) -> _Save | None:
        source, instead_of = place, None
        if before and before.place.inode == place.inode and isinstance(accepted.source, PrivateCopy):
            instead_of = before.instead_of if before.place.digest == place.digest else before.place.digest
            source = accepted.source.place if instead_of else place
        with suppress(OSError), open_descriptor(self._store.root / source.path, FILE_FLAGS) as fd:
            stamp = signature_of(os.fstat(fd))
            if same_file(source, stamp):
                return _Save(place, os.dup(fd), stamp, self.clock() + SAVING_SECONDS, instead_of)
        return None

    def _is_awaited(self, save: _Save) -> bool:
        """Return whether to keep a version open: its file is unchanged, or the next version is being written."""
        try:
            if same_file(save.place, signature_of(os.lstat(self._store.root / save.place.path))):
                save.until_seconds = self.clock() + SAVING_SECONDS
        except OSError:
            return False
        return self.clock() < save.until_seconds and (save.instead_of is None or self._is_recorded(save.instead_of))

    def _is_used(self, save: _Save) -> bool:
        return self.clock() < save.until_seconds and self._is_recorded(save.place.digest)

    def _forget(self, path: str) -> list[_Save | None]:
        return [self._newest.pop(path, None), self._replaced.pop(path, None)]


def _close(saves: list[_Save | None]) -> None:
    """Close cached files. Call this outside the lock: closing a deleted file blocks until its blocks are freed."""
    for save in filter(None, saves):
        with suppress(OSError):
            os.close(save.fd)
