"""Tests reading a directory into snapshots, their archives, and the plain directories that are assembled from them."""

import errno
import mmap
import os
import shutil
from concurrent.futures import Future
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.base.ipc import address
from node.capture.directories import source
from node.capture.directories.source import NeedsArchive, Update, require_unchanged, scan
from node.capture.watch.access import Access
from node.capture.watch.parts import Parts
from node.replicas.directories.archive import SnapshotArchive
from node.replicas.directories.replica_notes import assembled_paths
from node.replicas.directories.replica_trees import ReplicaTrees
from protocol.composites import Position, index_name
from protocol.effects import INLINE_BYTES_MAX, Inline
from protocol.errors import SporeError
from protocol.values import NO_DIGEST, Place, Record
from storage.blobstore.blobs import whole
from storage.errors import FileChangingError
from storage.portable.scan import outline
from storage.portable.sources import Archive
from storage.snapshots.entries import Entry
from storage.snapshots.index import parse_index
from storage.snapshots.listing import Listing, Subset
from tests.support.disks.blobstores import Bench
from tests.support.disks.folders import inodes, read_folder, write_folder
from tests.support.disks.mapped_files import folder_in_memory, write_through_mapping

STREAM = "file/set"
FILES = {f"{k % 3}/{k}.txt": b"%d" % k * 50 for k in range(12)}


@pytest.fixture(autouse=True)
def fine_timestamps(monkeypatch):
    monkeypatch.setattr(source, "SAME_TICK_NS", 0)


class Fleet:
    """One directory, its parts in memory, and the replica below one root. It also fakes `SnapshotParts`."""

    def __init__(self, folder: Path) -> None:
        self.source, self.bench = write_folder(folder / "set", FILES), Bench(folder)
        self.replica, self.trees = self.bench.root / "set", ReplicaTrees(self.bench.blobstore, bool)
        self.state, self.blobs, self.stored, self.hlc = Listing(), {}, 0, 0

    def _add(self, content, _disposable):
        kept = content.source
        data = kept.content if isinstance(kept, Inline) else (self.bench.root / kept.place.path).read_bytes()
        self.blobs[content.digest], self.stored = data, self.stored + len(data)
        (done := Future()).set_result(None)
        return done

    def snapshot(self) -> bool:
        """Store the directory, and return whether it had changed."""
        access, parts = Access(str(self.source), 0), Parts(self.bench.blobstore, self.state, self._add)
        self.stored = 0
        with access.opened():
            self.found = scan(access)
            Update(access, self.state, parts, bool).apply(self.found)
        self.index = self.state.seal(parts.page).encode()
        changed, self.state.changed, self.hlc = self.state.changed, False, self.hlc + 1
        return changed

    def listing(self, only=None):
        return Listing.load(parse_index(self.index), lambda part: self.blobs[part.digest], only)

    def record_of(self, part):
        return part

    def read_into(self, part, view, offset):
        view[:] = self.blobs[part.digest][offset : offset + len(view)]

    def assemble(self, paths=("set/", "peers/file/set/")) -> None:
        index = Record(index_name(STREAM, Position("0" * 16, self.hlc)), self.hlc, "a", NO_DIGEST, NO_DIGEST, 0)
        self.trees.update(index, lambda: SnapshotArchive(self), paths)

    def require_same_archive(self) -> None:
        expected = b"".join(Archive(self.source).blocks())
        assert whole(SnapshotArchive(self)) == expected
        assert (self.found.archive_size(), self.found.mark) == (len(expected), outline(str(self.source))[1])


@pytest.fixture
def fleet(tmp_path):
    return Fleet(tmp_path)


NAMES = st.lists(st.sampled_from(["0", "a", "a.b", "é", "\udcff", "n" * 120]), min_size=1, max_size=3).map("/".join)
STEPS = st.tuples(st.sampled_from(["file", "empty", "folder", "link", "remove", "mode"]), NAMES)


@pytest.mark.costly
@settings(max_examples=12, derandomize=True, deadline=None)
@given(st.lists(st.lists(STEPS, max_size=6), min_size=1, max_size=3))
def test_a_snapshot_and_its_replica_have_the_archive_of_the_directory_after_any_changes(rounds):
    with TemporaryDirectory(dir="/dev/shm") as folder:
        fleet = Fleet(Path(folder))
        for steps in rounds:
            for step, name in steps:
                change(fleet.source / name, step)
            fleet.snapshot()
            fleet.require_same_archive()
            fleet.assemble()
            assert b"".join(Archive(fleet.replica).blocks()) == whole(SnapshotArchive(fleet))


def change(path: Path, step: str) -> None:
    if step == "mode":
        if path.is_file() and not path.is_symlink():
            path.chmod(0o700)
        return
    for above in reversed(path.parents[:2]):
        if above.is_symlink() or above.is_file():
            above.unlink()
    shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink(missing_ok=True)
    path.parent.mkdir(parents=True, exist_ok=True)
    if step in ("file", "empty"):
        path.write_bytes(os.urandom(700) * (step == "file"))
    elif step == "folder":
        path.mkdir()
    elif step == "link":
        path.symlink_to("elsewhere")


def test_only_changed_content_is_read_and_stored(fleet, monkeypatch):
    assert fleet.snapshot()
    os.utime(fleet.source / "0/0.txt", ns=(1, 1))
    assert (fleet.snapshot(), fleet.stored) == (False, 0)
    opened, read = [], Update._read_file
    monkeypatch.setattr(
        Update, "_read_file", lambda self, fd, path, *rest: (opened.append(path), read(self, fd, path, *rest))
    )
    was = (fleet.source / "1/1.txt").stat()
    (fleet.source / "1/1.txt").write_bytes(b"x" * 50)
    os.utime(fleet.source / "1/1.txt", ns=(was.st_atime_ns, was.st_mtime_ns))
    assert (fleet.snapshot(), opened, fleet.stored) == (True, ["1/1.txt"], 2048)
    fleet.require_same_archive()


def test_one_file_is_read_from_an_archive_of_that_file_alone(fleet):
    fleet.snapshot()
    archive = SnapshotArchive(fleet, Subset(["1/1.txt"]))
    [entry] = archive.layout.listing.entries
    [offset] = archive.layout.contents
    assert whole(archive)[offset : offset + entry.size] == (fleet.source / "1/1.txt").read_bytes()


def test_a_write_that_changes_no_timestamp_is_not_missed(fleet, monkeypatch):
    with (fleet.source / "0/0.txt").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:1] = b"x"
        fleet.snapshot()
        mapped[:1] = b"y"
    assert fleet.snapshot()
    fleet.require_same_archive()
    monkeypatch.setattr(source, "SAME_TICK_NS", 3600 * 10**9)
    (fleet.source / "new").write_bytes(b"just written")
    fleet.snapshot()
    assert fleet.state.get("new").stamp == 0


def test_a_mapped_write_to_a_directory_in_memory_is_not_missed(fleet):
    with folder_in_memory() as folder:
        fleet.source = write_folder(folder / "set", FILES)
        fleet.snapshot()
        write_through_mapping(fleet.source / "0/0.txt")
        assert fleet.snapshot()
        fleet.require_same_archive()


def test_packs_that_are_mostly_unused_are_rewritten(fleet):
    fleet.snapshot()
    first = set(fleet.state.index.packs)
    shutil.rmtree(fleet.source / "0")
    shutil.rmtree(fleet.source / "1")
    fleet.snapshot()
    assert first.isdisjoint(fleet.state.index.parts)
    fleet.require_same_archive()


def test_a_change_during_the_put_is_detected_but_a_new_hard_link_is_no_change(fleet, tmp_path):
    fleet.snapshot()
    access = Access(str(fleet.source), 0)
    with access.opened():
        os.link(fleet.source / "0/0.txt", tmp_path / "link")
        require_unchanged(access, fleet.found)
        (fleet.source / "2/2.txt").write_bytes(b"shorter")
        with pytest.raises(FileChangingError):
            require_unchanged(access, fleet.found)


@pytest.mark.parametrize(
    "make",
    [
        lambda top: os.mkfifo(top / "pipe"),
        lambda top: (top / "out").symlink_to("/etc/hostname"),
        lambda top: (top / "model.safetensors").symlink_to("missing"),
        lambda top: write_folder(top, {"a.db": b"", "a.db-wal": b"x"}),
        lambda top: write_folder(top, {".spore-restore/a": b""}),
    ],
)
def test_what_a_snapshot_cannot_hold_is_left_to_an_archive(fleet, make):
    make(fleet.source)
    with pytest.raises(NeedsArchive):
        fleet.snapshot()


def test_a_listing_with_a_symlink_out_of_the_directory_is_refused(fleet):
    fleet.snapshot()
    fleet.state.put(Entry("out", 0, "l", 0o777, 0, "/etc"))
    fleet.index = fleet.state.seal(None).encode()
    with pytest.raises(SporeError, match="link out of the folder"):
        fleet.assemble()
    assert not fleet.replica.exists()


@pytest.mark.parametrize("can_exchange", [True, False])
def test_a_new_replica_keeps_the_unchanged_files_and_is_known_after_a_restart(fleet, monkeypatch, can_exchange):
    def unsupported(*_):
        raise OSError(errno.EINVAL, "unsupported")

    if not can_exchange:
        monkeypatch.setattr(type(fleet.bench.files), "exchange", unsupported)
    fleet.snapshot()
    fleet.assemble()
    before = inodes(fleet.replica)
    fleet.bench.blobstore.trees.places.derived.clear()
    fleet.trees = ReplicaTrees(fleet.bench.blobstore, bool)
    fleet.trees.load()
    assert fleet.bench.blobstore.place_at("set/").published
    assert assembled_paths(fleet.bench.blobstore.store.own) == {"set/"}
    (fleet.source / "1/1.txt").write_bytes(b"x" * 50)
    fleet.snapshot()
    fleet.assemble()
    assert read_folder(fleet.replica) == read_folder(fleet.source)
    assert [path for path, inode in inodes(fleet.replica).items() if inode != before[path]] == ["1/1.txt"]
    assert not list(fleet.bench.blobstore.trees.folder.iterdir())


def test_a_replica_that_a_user_has_changed_is_neither_replaced_nor_removed(fleet):
    fleet.snapshot()
    fleet.assemble()
    (fleet.replica / "mine").write_bytes(b"a user's file")
    (fleet.source / "new").write_bytes(b"new")
    fleet.snapshot()
    fleet.assemble()
    beside = fleet.bench.root / "peers/file/set"
    assert read_folder(beside) == read_folder(fleet.source)
    (beside / "new").write_bytes(b"edited")
    fleet.trees.remove(STREAM, to_trash=False)
    assert (read_folder(fleet.replica), (beside / "new").read_bytes()) == (
        FILES | {"mine": b"a user's file"},
        b"edited",
    )


def test_a_file_that_a_user_adds_while_the_new_replica_is_built_stays(fleet, monkeypatch):
    fleet.snapshot()
    fleet.assemble()
    fleet.snapshot()
    publish = ReplicaTrees._publish
    monkeypatch.setattr(
        ReplicaTrees, "_publish", lambda *given: ((fleet.replica / "mine").write_bytes(b"late"), publish(*given))
    )
    with pytest.raises(SporeError):
        fleet.assemble()
    assert read_folder(fleet.replica) == FILES | {"mine": b"late"}


def test_a_replica_is_recognised_by_its_content_after_its_disk_was_copied_or_files_were_deleted(fleet):
    fleet.snapshot()
    fleet.assemble()
    shutil.rmtree(fleet.replica)
    shutil.copytree(fleet.source, fleet.replica)
    assert fleet.trees.recognised("set/")
    assert fleet.trees.is_whole(STREAM)
    shutil.rmtree(fleet.replica / "0")
    assert fleet.trees.recognised("set/")
    assert not fleet.trees.is_whole(STREAM)
    fleet.assemble()
    assert read_folder(fleet.replica) == FILES
    (fleet.replica / "0/0.txt").rename(fleet.replica / "0/renamed.txt")
    assert not fleet.trees.recognised("set/")


def test_a_replica_whose_agent_was_killed_before_the_rename_is_assembled_again(fleet, monkeypatch):
    def killed(*_):
        raise SystemExit

    fleet.snapshot()
    monkeypatch.setattr(type(fleet.bench.files), "rename_new", killed)
    with pytest.raises(SystemExit):
        fleet.assemble()
    restarted = ReplicaTrees(fleet.bench.blobstore, bool)
    restarted.load()
    assert not restarted.notes


def test_a_file_that_a_user_adds_while_the_replica_is_removed_stays(fleet, monkeypatch):
    fleet.snapshot()
    fleet.assemble()
    detach = ReplicaTrees._detach
    monkeypatch.setattr(
        ReplicaTrees, "_detach", lambda *given: ((fleet.replica / "mine").write_bytes(b"late"), detach(*given))
    )
    with pytest.raises(SporeError):
        fleet.trees.remove(STREAM, to_trash=False)
    assert read_folder(fleet.replica) == FILES | {"mine": b"late"}


@pytest.mark.parametrize("step", ["_fill", "_as_archive"])
def test_a_path_that_an_archive_has_just_taken_is_neither_replaced_nor_trashed(fleet, monkeypatch, step):
    fleet.snapshot()
    fleet.assemble()
    (fleet.source / "new").write_bytes(b"new")
    fleet.snapshot()
    work, published = getattr(ReplicaTrees, step), Place("set/", b"d" * 32, 0, 1, 1, 1, published=True)
    remember = fleet.bench.blobstore.trees.places.remember
    monkeypatch.setattr(ReplicaTrees, step, lambda *given: (work(*given), remember(published))[0])
    fleet.assemble() if step == "_fill" else fleet.trees.remove(STREAM, to_trash=True)
    assert read_folder(fleet.replica) == FILES


def test_a_replica_leaves_a_path_that_other_nodes_of_a_shared_root_would_ingest(fleet):
    fleet.snapshot()
    fleet.assemble()
    fleet.snapshot()
    fleet.assemble(["peers/file/set/"])
    assert (fleet.replica.exists(), read_folder(fleet.bench.root / "peers/file/set")) == (False, FILES)


def test_on_nfs_a_directory_that_a_user_creates_meanwhile_is_not_replaced(fleet, monkeypatch):
    def unsupported(_files, _source, target):
        target.mkdir()
        raise OSError(errno.EINVAL, "unsupported")

    fleet.snapshot()
    monkeypatch.setattr(type(fleet.bench.files), "rename_new", unsupported)
    with pytest.raises(SporeError):
        fleet.assemble()
    assert (list(fleet.replica.iterdir()), fleet.trees.notes) == ([], {})


def test_the_client_sends_in_one_piece_what_the_wal_stores():
    assert address.INLINE_BYTES_MAX == INLINE_BYTES_MAX
