"""Files are revalidated by content after a reboot, a restored backup or a `touch` changes their stat."""

import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.chunks import CHUNK_BYTES
from protocol.values import Place
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.revalidation import CHUNKS_COMPARED
from storage.blobstore.safe_paths import StatSignature, looks_like, place_of, same_file, signature_of
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holders, holds, plain, running, started, written
from tests.support.disks.blobstores import Bench, record_of, some_bytes

PATH = "peers/alpha/games/play.db"
SMALL = some_bytes(CHUNKS_COMPARED * CHUNK_BYTES, seed=1)
LARGE = some_bytes(8 * CHUNK_BYTES + 5, seed=2)
NEW_YEAR_NS = 1_767_225_600_000_000_123


class Setup:
    """One published file, and the callbacks that it caused."""

    def __init__(self, folder: Path, content: bytes, path: str | None = PATH) -> None:
        self.recognised: list[tuple[Place, Place]] = []
        self.bench = Bench(folder, on_recognised=self._recognise)
        self.record = self.bench.arrive(content, record_of(content))
        [(_, self.place)] = self.bench.publish(self.record, path).done
        self.file = self.bench.root / self.place.path
        os.utime(self.file, ns=(NEW_YEAR_NS, NEW_YEAR_NS))
        self.place = self.bench.manifest.places[self.place.path] = replace(self.now(), published=True)
        self.bench = Bench(folder, manifest=self.bench.manifest, on_recognised=self._recognise)  # the agent restarts

    @property
    def blobstore(self) -> BlobStore:
        return self.bench.blobstore

    def _recognise(self, place: Place, now: Place) -> None:
        self.recognised.append((place, now))
        self.bench.manifest.places[place.path] = now

    def now(self) -> Place:
        return place_of(self.place.path, self.place.digest, signature_of(self.file.stat()))

    def replaced(self, content: bytes, mtime_ns: int = NEW_YEAR_NS) -> None:
        """Replace the file by another inode, as `cp -p`, `rsync -t` and `tar x` do."""
        temp_file = self.file.with_name("restored")
        temp_file.write_bytes(content)
        os.utime(temp_file, ns=(mtime_ns, mtime_ns))
        assert temp_file.stat().st_ino != self.place.inode
        temp_file.rename(self.file)

    def held(self) -> bool:
        return bool(self.blobstore.held_among([self.place.digest]))

    def known(self) -> bool:
        return self.blobstore.knows(self.place.path, signature_of(self.file.stat()))

    def scrubbed(self) -> list[Place]:
        """Hash the sampled files completely, as the scrubber does, and return them."""
        read = []
        while (place := self.blobstore.revalidator.next_sampled()) is not None:
            self.blobstore.verify(place)
            read.append(place)
            assert len(read) < 10, "the same files are read forever"
        return read


def changed_in_the_middle(content: bytes) -> bytes:
    """Return content that differs only outside the sampled chunks."""
    at = 2 * CHUNK_BYTES
    return content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]


@pytest.mark.parametrize("content", [SMALL, LARGE], ids=["small", "large"])
def test_files_stay_valid_when_the_device_number_changes(tmp_path: Path, content: bytes) -> None:
    setup = Setup(tmp_path, content)
    setup.place = setup.bench.manifest.places[PATH] = replace(setup.place, device=setup.place.device + 1)
    assert setup.held()
    assert setup.known()
    assert setup.blobstore.verify(setup.place) == ""
    assert setup.bench.read(setup.record.digest) == content
    newer = setup.bench.arrive(b"a newer version", record_of(b"a newer version", hlc=2))
    outcome = setup.bench.publish(newer, PATH)  # it is displaced like any replica
    assert [path for path, _ in outcome.moved] == [PATH]
    assert (setup.bench.withdrawn, setup.recognised) == ([], [])


@pytest.mark.costly
@pytest.mark.parametrize("content", [SMALL, LARGE], ids=["small", "large"])
def test_a_restored_replica_is_replaced_by_a_newer_version_and_a_users_file_is_not(
    tmp_path: Path, content: bytes
) -> None:
    newest = b"a newer version"
    for mine, path in ((False, "models/best.pth"), (True, "models/mine.pth")):
        setup = Setup(tmp_path, content, path)
        setup.replaced(changed_in_the_middle(content) if mine else content)
        newer = setup.bench.arrive(newest, record_of(newest, hlc=2))
        outcome = setup.bench.publish(newer, path)
        assert [moved for moved, _ in outcome.moved] == ([] if mine else [path])
        assert (setup.file.read_bytes() == newest) == (not mine)


def test_files_can_be_removed_after_the_device_number_changes(tmp_path: Path) -> None:
    setup = Setup(tmp_path, SMALL)
    assert setup.blobstore.unlink([replace(setup.place, device=setup.place.device + 1)]) == ()
    assert not setup.file.exists()


@pytest.mark.parametrize(
    "mtime_ns", [NEW_YEAR_NS, NEW_YEAR_NS + 100, NEW_YEAR_NS // 10**9 * 10**9, NEW_YEAR_NS + 10**12]
)
def test_a_small_file_that_was_restored_is_read_once_and_then_known(tmp_path: Path, mtime_ns: int) -> None:
    setup = Setup(tmp_path, SMALL)
    setup.replaced(SMALL, mtime_ns)
    assert setup.held()
    assert setup.bench.withdrawn == []
    assert setup.recognised == [(setup.place, setup.now())]
    assert setup.known()
    assert setup.bench.read(setup.record.digest) == SMALL
    assert len(setup.recognised) == 1


def test_a_large_file_that_was_restored_serves_at_once_and_confirms_nothing_before_it_was_read(tmp_path: Path) -> None:
    setup = Setup(tmp_path, LARGE)
    setup.replaced(LARGE)
    assert setup.bench.read(setup.record.digest) == LARGE
    assert not setup.held()
    assert setup.recognised == setup.bench.withdrawn == []
    assert setup.scrubbed() == [setup.place]
    assert setup.recognised == [(setup.place, setup.now())]
    assert setup.held()
    assert setup.scrubbed() == []


def test_a_large_file_that_was_touched_is_served_again_once_it_was_read(tmp_path: Path) -> None:
    setup = Setup(tmp_path, LARGE)
    setup.replaced(LARGE, NEW_YEAR_NS + 10**12)
    assert setup.bench.read(setup.record.digest) is None
    assert not setup.known()  # the watcher ingests it again, which also hashes it
    assert setup.bench.withdrawn == []
    setup.scrubbed()
    assert setup.bench.read(setup.record.digest) == LARGE


@pytest.mark.parametrize("least", [0, 10**12], ids=["with its time", "with another time"])
@pytest.mark.parametrize("content", [SMALL, LARGE], ids=["small", "large"])
def test_other_bytes_of_the_same_size_withdraw_the_copy_and_the_file_stays(
    tmp_path: Path, content: bytes, least: int
) -> None:
    setup = Setup(tmp_path, content)
    setup.blobstore.revalidator.links.release(PATH)  # else the replica's hard link keeps the bytes
    other = changed_in_the_middle(content)
    setup.replaced(other, NEW_YEAR_NS + least)
    assert not setup.held()
    setup.scrubbed()
    assert [place for place, _ in setup.bench.withdrawn] == [setup.place]
    assert setup.recognised == []
    assert setup.file.read_bytes() == other  # a user's file, so it is not quarantined


@pytest.mark.costly
def test_a_users_file_with_a_replicas_size_and_mtime_is_detected_in_the_background(tmp_path: Path) -> None:
    setup = Setup(tmp_path, LARGE)
    setup.replaced(some_bytes(len(LARGE), seed=3))
    assert setup.known()  # as far as a scan can see
    assert setup.blobstore.revalidator.sample_pending(10) == 1
    assert [place for place, _ in setup.bench.withdrawn] == [setup.place]
    del setup.bench.manifest.places[PATH]  # the core forgets the place
    assert not setup.known()  # so the next scan ingests the file


def test_a_restored_file_that_a_scan_finds_is_hashed_in_the_background(tmp_path: Path) -> None:
    setup = Setup(tmp_path, LARGE)
    setup.replaced(LARGE)
    assert setup.known()
    assert setup.blobstore.revalidator.sample_pending(10) == 1
    setup.scrubbed()
    assert setup.recognised == [(setup.place, setup.now())]
    assert setup.known()
    assert setup.blobstore.revalidator.sample_pending(10) == 0


def test_an_ignored_file_stays_ignored_after_a_restore(tmp_path: Path) -> None:
    """A deleted name's file has no digest. Ingesting it as a new file would resurrect the name."""
    setup = Setup(tmp_path, SMALL)
    setup.bench.manifest.places[PATH] = setup.place.left_alone()
    setup.replaced(SMALL)
    assert setup.known()
    assert setup.blobstore.revalidator.sample_pending(10) == 0


@pytest.mark.costly
@pytest.mark.parametrize("path", [PATH, None], ids=["a named file", "a private version"])
@pytest.mark.parametrize(
    ("becomes", "stays"),
    [(lambda old: old, False), (changed_in_the_middle, True), (lambda old: some_bytes(len(old), seed=4), True)],
    ids=["the same bytes", "a byte in the middle", "other bytes"],
)
def test_a_lookalike_file_is_removed_only_if_its_content_matches(
    tmp_path: Path, path: str | None, becomes: Callable[[bytes], bytes], stays: bool
) -> None:
    setup = Setup(tmp_path, LARGE, path)
    setup.replaced(becomes(LARGE))
    storage_errors = setup.blobstore.unlink([setup.place])
    assert setup.file.exists() == stays
    assert bool(storage_errors) == stays


def test_a_disk_that_fails_while_bytes_are_compared_withdraws_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    setup = Setup(tmp_path, LARGE)
    setup.replaced(LARGE)

    def fails(*_: object) -> bytes:
        raise OSError(5, "Input/output error")

    with monkeypatch.context() as patched:
        patched.setattr(setup.bench.files, "pread", fails)
        assert setup.bench.read(setup.record.digest) is None
    assert setup.bench.withdrawn == []
    assert setup.bench.read(setup.record.digest) == LARGE


@pytest.mark.costly
@given(st.integers(0, 1 << 62), st.integers(1, 1 << 40), st.integers(0, 1 << 63))
def test_mtimes_rounded_by_archivers_match_and_a_later_write_does_not(mtime_ns: int, size: int, inode: int) -> None:
    place = place_of(PATH, b"d" * 32, StatSignature(1, inode, size, mtime_ns))
    as_float = round(mtime_ns / 1e9 * 1e9) if mtime_ns < 1 << 61 else mtime_ns
    for restored in (mtime_ns, mtime_ns // 10**9 * 10**9, as_float):
        assert looks_like(place, StatSignature(2, inode + 1, size, restored))
    later = mtime_ns + Random(mtime_ns).randrange(1_000, 1 << 60)
    assert not looks_like(place, StatSignature(1, inode, size, later))
    assert not looks_like(place, StatSignature(1, inode, size + 1, mtime_ns))
    assert same_file(place, StatSignature(2, inode, size, mtime_ns))
    assert not same_file(place, StatSignature(1, inode + 1, size, mtime_ns))


@pytest.mark.main
@pytest.mark.system
def test_a_copied_disk_keeps_its_replicas_and_a_users_new_file_is_ingested() -> None:
    kinds = {"npz": {"paths": ["training/*.npz"], "namespace": "node"}}
    games, step = "npz/a/training/x.npz", "checkpoint/checkpoints/step-1"
    with running(sections={"kinds": kinds}) as fleet:
        written(fleet, "a", "training/x.npz", LARGE)  # on other nodes its path is not watched
        written(fleet, "a", "checkpoints/step-1", SMALL)
        durable(fleet, "a", games)
        durable(fleet, "a", step)
        fleet.until(
            lambda: all(holders(fleet, "c", name) == {"a", "b", "c"} for name in (games, step)),
            "c knows that all hold both",
            GENEROUS_SECONDS,
        )
        for node in fleet.nodes:
            fleet.terminate(node)
        root = fleet.nodes["b"].root
        shutil.copytree(root, root.with_name("copied"))  # keeps mtimes, but not inodes
        shutil.rmtree(root)
        root.with_name("copied").rename(root)
        status = (root / "checkpoints/step-1").stat()
        trained = some_bytes(len(SMALL), seed=5)
        (root / "checkpoints/step-1").write_bytes(trained)
        os.utime(root / "checkpoints/step-1", ns=(status.st_atime_ns, status.st_mtime_ns))
        started(fleet, "b", "c")
        fleet.until(lambda: (fleet.where("c", step) or {})["blake3"] == plain(trained), "it is new", GENEROUS_SECONDS)
        holds(fleet, "c", "checkpoints/step-1", trained)
        assert holders(fleet, "c", games) == {"a", "b", "c"}
        fleet.spore("b", "get", games, "-o", str(fleet.folder / "got"))
        assert (fleet.folder / "got").read_bytes() == LARGE
