"""The last save of a watched file of weights, kept open so that the next one can travel as its difference from it.

A trainer that saves `best.pth` anew takes the version before away from the one node that is to send the new one. A file
that is open outlives its name, so nothing is written, and a crash leaves nothing behind:

- A file that is replaced by a rename costs no room until then, and its own for the time of the transfers.
- Of a file that is overwritten in place, the private copy that was made to accept it stays open, if there was one (a
  reflink, or up to `copy_max`). It stands in for an older version: so only while its kind keeps the one before.

No promise rests on any of it. All goes when room is short (`DiskSpace.give_way`), a file's when its user removes it.
"""

from __future__ import annotations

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
from storage.blobstore.safe_paths import FILE_FLAGS, Stamp, same_file, stamp_of
from storage.blobstore.store import Store
from storage.files import FileLayer

WEIGHTS = (".pt", ".pth", ".safetensors", ".ckpt", ".bin", ".gguf", ".onnx", ".npy", ".npz", ".h5", ".msgpack")
PATHS_MAX = 32  # the latest ones, with two descriptors each: a run has a few such files
UNUSED_SECONDS = 120.0  # a replaced one goes when nobody has asked for it so long: receivers are told at once
SAVING_SECONDS = 600.0  # from the first byte of the next save until it is accepted


@dataclass(slots=True)
class _Save:
    """`fd` is the user's file, or a copy of it that is kept for as long as the version `instead_of` is."""

    place: Place  # the user's file
    fd: int
    stamp: Stamp
    until_seconds: float
    instead_of: Digest | None


class DeltaBaseCache:
    """Thread-safe; false while it keeps nothing."""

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
        """A file was accepted. Not in a shared root: NFS leaves `.nfs…` files for what is removed while it is open."""
        place = accepted.place
        if place is None or self._store.shared or place.size <= CHUNK_BYTES or not place.path.lower().endswith(WEIGHTS):
            return accepted
        with self._lock:
            before = self._newest.pop(place.path, None)
            gone = [self._replaced.pop(place.path, None)]
            if save := self._opened(accepted, place, before):
                self._newest[place.path] = save
            if save and before and before.place.digest != place.digest:
                before.until_seconds = self.clock() + UNUSED_SECONDS
                self._replaced[place.path] = before
            else:
                gone.append(before)
            if len(self._newest) > PATHS_MAX:
                gone += self._forget(next(iter(self._newest)))
        _close(gone)
        return accepted

    def open(self, digest: Digest) -> Blob | None:
        """A save that the next one has replaced; None when it is not kept, or was written to."""
        with self._lock, suppress(OSError):
            for save in self._replaced.values():
                if save.place.digest == digest and stamp_of(os.fstat(save.fd)) == save.stamp:
                    save.until_seconds = self.clock() + UNUSED_SECONDS
                    return FileBlob(FileLayer(), os.dup(save.fd), save.place, save.stamp, lambda place, why: None)
        return None

    def drop_all(self) -> None:
        with self._lock:
            gone = [save for path in list(self._newest) for save in self._forget(path)]
        _close(gone)

    def tidy(self) -> None:
        """Close what is of no use any more; to be called every few seconds."""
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
        with suppress(OSError):
            fd = os.open(self._store.root / source.path, FILE_FLAGS)
            try:
                stamp = stamp_of(os.fstat(fd))
                if same_file(source, stamp):
                    return _Save(place, os.dup(fd), stamp, self.clock() + SAVING_SECONDS, instead_of)
            finally:
                os.close(fd)
        return None

    def _is_awaited(self, save: _Save) -> bool:
        """Whether its file stands, or the next one is being saved."""
        try:
            if same_file(save.place, stamp_of(os.lstat(self._store.root / save.place.path))):
                save.until_seconds = self.clock() + SAVING_SECONDS
        except OSError:
            return False
        return self.clock() < save.until_seconds and (save.instead_of is None or self._is_recorded(save.instead_of))

    def _is_used(self, save: _Save) -> bool:
        return self.clock() < save.until_seconds and self._is_recorded(save.place.digest)

    def _forget(self, path: str) -> list[_Save | None]:
        return [self._newest.pop(path), self._replaced.pop(path, None)]


def _close(saves: list[_Save | None]) -> None:
    """Outside the lock: whoever closes a file without a name waits until it is freed."""
    for save in filter(None, saves):
        with suppress(OSError):
            os.close(save.fd)
