"""The private copy of a durable put is published by a hard link, but no put ever depends on a published file."""

from pathlib import Path

import pytest

from protocol.chunks import CHUNK_BYTES
from protocol.effects import Publication
from protocol.names import folder_name
from protocol.values import MODIFIED, Place, Record
from storage.portable.sources import Archive
from tests.support.disks.blobstores import Bench, some_bytes
from tests.support.disks.folders import write_folder

CONTENT, MTIME_NS = some_bytes(CHUNK_BYTES + 1), 1_700_000_000_123_456_789

pytestmark = pytest.mark.parametrize("folder", [False, True], ids=["file", "directory"])


class Put:
    """Puts one file, alone or in a directory."""

    def __init__(self, tmp_path: Path, folder: bool, shared: bool = False) -> None:
        self.bench, self.folder = Bench(tmp_path, shared=shared), folder
        self.source = write_folder(tmp_path / "in", {"weights": CONTENT, "small": b"x"})
        self.inside = "weights" if folder else ""
        self.published = self.bench.root / "out" / self.inside

    def accept(self) -> Place:
        blobstore = self.bench.blobstore
        if self.folder:
            self.accepted = blobstore.accept_archive(Archive(self.source).blocks(), MTIME_NS)
        else:
            self.accepted = blobstore.accept_stream([CONTENT], 0o644, MTIME_NS)
        blobstore.unpin(self.accepted.source.place)
        return self.accepted.source.place

    def publish(self, spare: bool = True, mtime_ns: int = MTIME_NS) -> None:
        made, name = self.accepted, folder_name("model/out") if self.folder else "model/out"
        record = Record(name, 1, "here", made.digest, made.blake3, made.size, made.mode, meta=((MODIFIED, mtime_ns),))
        outcome = self.bench.blobstore.publish([Publication(record, "out" + "/" * self.folder, spare=spare)])
        assert (outcome.failed, self.bench.staged(), self.bench.withdrawn) == ((), [], [])
        assert (self.published.read_bytes() == CONTENT, self.published.stat().st_mtime_ns) == (True, mtime_ns)

    def is_linked(self, private: Place) -> bool:
        return self.published.samefile(self.bench.root / private.path / self.inside)


def test_a_spare_copy_is_linked_and_stays_readable_until_it_is_deleted(tmp_path: Path, folder: bool) -> None:
    put = Put(tmp_path, folder)
    private = put.accept()
    reader = put.bench.blobstore.open_blob(private.digest)
    put.publish()
    assert put.is_linked(private)
    assert reader.read_into(memoryview(bytearray(private.size)), 0) == private.size
    reader.check()
    reader.close()
    assert put.bench.blobstore.unlink([private]) == ()
    assert (put.published.stat().st_nlink, len(put.bench.read(private.digest))) == (1, private.size)


@pytest.mark.parametrize("why", ["needed", "put again", "other mtime", "shared root"])
def test_any_other_copy_is_copied(tmp_path: Path, folder: bool, why: str) -> None:
    put = Put(tmp_path, folder, shared=why == "shared root")
    private = put.accept()
    if why == "put again":
        put.accept()
    put.publish(why != "needed", MTIME_NS + (why == "other mtime"))
    assert not put.is_linked(private)


def test_a_later_put_does_not_use_a_linked_copy(tmp_path: Path, folder: bool) -> None:
    put = Put(tmp_path, folder)
    put.accept()
    put.publish()
    private = put.accept()
    put.published.write_bytes(b"a user's change")
    assert (put.bench.root / private.path / put.inside).read_bytes() == CONTENT
