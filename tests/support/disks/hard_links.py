"""A blob store that holds large files by hard links."""

from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from protocol.effects import Referenced
from storage.blobstore.ingest import Accepted
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench, record_of, some_bytes
from tests.support.disks.plain_files import PlainFiles

PATH = "checkpoints/step-1/optimizer.pt"
LARGE = some_bytes(5 * CHUNK_BYTES + 1)


class Setup:
    """A checkpoint that is ingested but not replicated."""

    def __init__(self, folder: Path, files: FileLayer | None = None) -> None:
        self.bench = Bench(folder, files or PlainFiles(), copy_max_bytes=CHUNK_BYTES)
        self.file = self.bench.write(PATH, LARGE)
        self.digest = record_of(LARGE).digest
        self.accept()

    def accept(self) -> Accepted:
        accepted = self.bench.blobstore.accept_file(PATH)
        assert isinstance(accepted.source, Referenced)
        assert accepted.place is not None
        for known in (accepted.place, accepted.source.place):
            self.bench.manifest.places[known.path] = known
        self.source = accepted.source
        return accepted
