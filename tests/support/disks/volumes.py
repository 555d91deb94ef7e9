"""A watched file on another file system than the blob store's."""

import errno
import os
from contextlib import closing
from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from protocol.effects import Inline
from protocol.names import HELD_FOLDER
from protocol.values import Place
from storage.blobstore.blobs import whole
from storage.blobstore.ingest import Accepted
from storage.blobstore.outside import OutsideFile
from storage.blobstore.safe_paths import signature_of
from storage.blobstore.volume_links import WatchedVolume
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench, some_bytes

CONTENT = some_bytes(2 * CHUNK_BYTES)
NO_ROOM = 1 << 60


class OtherFileSystem(FileLayer):
    def link(self, source: Path, target: Path) -> None:
        if "volume" in source.parts:
            raise OSError(errno.EXDEV, "")
        super().link(source, target)

    def reflink(self, source_fd: int, target_fd: int) -> None:
        raise OSError(errno.EXDEV, "")


class Volume:
    """A file in the watched directory `volume/outputs`, which cannot be linked into the root."""

    def __init__(self, base: Path, files: FileLayer | None = None) -> None:
        self.bench, self.top = Bench(base, files or OtherFileSystem()), base / "volume" / "outputs"
        self.top.mkdir(parents=True)
        self.file, self.held = self.top / "optimizer.pt", self.top.parent / HELD_FOLDER
        self.file.write_bytes(CONTENT)
        self.run_tag = ""

    def accept(self, copy_max_bytes: int = 0, keep_free_bytes: int = NO_ROOM) -> Accepted:
        volume = WatchedVolume((self.top.parent, self.top), keep_free_bytes, run_tag=self.run_tag)
        with self.file.open("rb") as file:
            stamp = signature_of(os.fstat(file.fileno()))
            outside = OutsideFile(file.fileno(), self.file, stamp, copy_max_bytes, volume)
            return self.bench.blobstore.accept_outside(outside)

    def place(self, copy_max_bytes: int = 0, keep_free_bytes: int = NO_ROOM) -> Place:
        source = self.accept(copy_max_bytes, keep_free_bytes).source
        assert not isinstance(source, Inline)
        self.bench.manifest.places[source.place.path] = source.place
        return source.place

    def read(self, place: Place) -> bytes | None:
        blob = self.bench.blobstore.open_blob(place.digest)
        if blob is None:
            return None
        with closing(blob):
            return whole(blob)

    def taking_space(self, place: Place) -> list[Place]:
        return [each for event in self.bench.blobstore.held_space.measure([place], {}, 0) for each in event.files]
