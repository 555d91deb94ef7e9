"""Published files are read, verified, quarantined when corrupt, and recovered after a crash."""

import errno
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from protocol.chunks import CHUNK_BYTES
from protocol.effects import Entry, PrivateCopy, Publication, Referenced
from protocol.values import Place
from storage.blobstore.file_io import hash_from_disk
from storage.errors import BlobChangedError
from tests.support.disks.blobstores import NEW, OLD, Bench, record_of
from tests.support.disks.recording import FailingFiles

PATH, BESIDE = "models/best.pth", "peers/model/best.pth"


def _rot(bench: Bench, place: Place) -> None:
    """Corrupt one byte of NEW without changing the file's stat."""
    (bench.root / place.path).write_bytes(b"!" + NEW[1:])
    os.utime(bench.root / place.path, ns=(place.mtime_ns, place.mtime_ns))


def test_a_blob_is_refused_once_its_file_changed(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    [(_, place)] = bench.publish(record).done
    blob = bench.blobstore.open_blob(record.digest)
    assert blob is not None
    blob.check()
    with open(bench.root / PATH, "r+b") as user:
        user.write(b"!")
        user.truncate(CHUNK_BYTES)
    with pytest.raises(BlobChangedError):
        blob.check()
    with pytest.raises(BlobChangedError):
        blob.read_into(memoryview(bytearray(CHUNK_BYTES)), CHUNK_BYTES)
    blob.close()
    assert [withdrawn for withdrawn, _ in bench.withdrawn] == [place, place]
    assert bench.blobstore.open_blob(record.digest) is None


def test_a_blob_reads_any_range(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    bench.publish(record)
    bench.manifest.inline[record_of(b"inline").digest] = b"inline"
    for digest, content in ((record.digest, NEW), (record_of(b"inline").digest, b"inline")):
        blob = bench.blobstore.open_blob(digest)
        assert blob is not None
        for offset, length in ((0, 3), (len(content) - 2, 10), (len(content), 5), (len(content) + 9, 5)):
            view = bytearray(length)
            count = blob.read_into(memoryview(view), offset)
            assert bytes(view[:count]) == content[offset : offset + length]
        blob.close()


def test_a_stale_location_is_withdrawn_and_the_next_one_is_used(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    bench.publish(record, "models/a")
    bench.publish(record, "models/b")
    (bench.root / "models/a").unlink()
    assert bench.read(record.digest) == NEW
    assert [place.path for place, _ in bench.withdrawn] == ["models/a"]


def test_verify_finds_bit_rot_and_chunk_lists_are_recomputed(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    [(_, place)] = bench.publish(record).done
    leaves = bench.manifest.leaves.pop(record.digest)
    assert bench.blobstore.leaves(record.digest) == leaves
    assert bench.blobstore.verify(place) == ""
    _rot(bench, place)
    assert "damaged" in bench.blobstore.verify(place)
    assert [withdrawn for withdrawn, _ in bench.withdrawn] == [place]
    bench.manifest.leaves.clear()
    assert bench.blobstore.leaves(record.digest) is None


def test_a_file_that_is_replaced_while_its_damage_is_found_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A trainer renames a new checkpoint over the file that is being read."""
    bench = Bench(tmp_path)
    [(_, place)] = bench.publish(bench.arrive(NEW)).done
    _rot(bench, place)

    def meanwhile(*arguments: Any) -> bytes:
        found = hash_from_disk(*arguments)
        bench.write("models/.draft", OLD)
        os.rename(bench.root / "models/.draft", bench.root / PATH)
        return found

    monkeypatch.setattr("storage.blobstore.revalidation.hash_from_disk", meanwhile)
    assert "changed" in bench.blobstore.verify(place)
    assert (bench.root / PATH).read_bytes() == OLD


def test_a_damaged_file_that_cannot_be_quarantined_is_still_withdrawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path)
    [(_, place)] = bench.publish(bench.arrive(NEW)).done
    _rot(bench, place)

    def fails(*arguments: Any) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("storage.blobstore.revalidation.entry_status", fails)
    assert "still in place" in bench.blobstore.verify(place)
    assert [withdrawn for withdrawn, _ in bench.withdrawn] == [place]


def test_only_unmodified_files_are_unlinked(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    [(_, mine)] = bench.publish(bench.arrive(OLD), "models/mine").done
    [(_, theirs)] = bench.publish(bench.arrive(NEW), "models/theirs").done
    bench.write("models/theirs", b"a user's work")
    gone = replace(mine, path="models/never")
    outside = replace(mine, path="../files/models/mine")
    stayed = bench.blobstore.unlink([theirs, gone, outside, mine])
    assert "is not removed" in stayed[0]
    assert len(stayed) == 2
    assert sorted(os.listdir(bench.root / "models")) == ["theirs"]
    assert bench.blobstore.unlink([mine]) == ()


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_failed_unlink_is_reported_and_can_be_repeated(tmp_path: Path, code: int) -> None:
    for verb in ("unlink", "fsync_dir", "lstat"):
        failing = FailingFiles(verbs={verb}, at=10**9, code=code)
        bench = Bench(tmp_path / verb, failing)
        [(_, place)] = bench.publish(bench.arrive(OLD)).done
        failing.at = failing.calls + 1
        assert len(bench.blobstore.unlink([place])) == 1
        assert bench.blobstore.unlink([place]) == ()
        assert not (bench.root / PATH).exists()


def test_an_uncommitted_replica_below_peers_is_displaced_and_kept(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    path = "peers/b/games/live.db"
    older = bench.arrive(OLD)
    bench.blobstore.publish([Publication(older, path)])
    after = Bench(tmp_path, manifest=bench.manifest)
    after.manifest.records = [record_of(NEW), older]
    outcome = after.publish(after.arrive(NEW), path)
    assert (after.root / path).read_bytes() == NEW
    [(moved_from, kept)] = outcome.moved
    assert (moved_from, kept.digest) == (path, older.digest)
    assert after.read(older.digest) == OLD


def test_a_copy_that_its_user_changed_stays_also_below_peers(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    path = "peers/b/notes.txt"
    older = bench.arrive(OLD)
    bench.manifest.records = [record_of(NEW), older]
    bench.publish(older, path)
    (bench.root / path).write_bytes(OLD + b"and my own remarks")
    bench.publish(bench.arrive(NEW), path, over=older.digest)
    assert (bench.root / path).read_bytes() == OLD + b"and my own remarks"


def test_a_copy_that_its_user_overwrote_with_another_version_stays_below_peers(tmp_path: Path) -> None:
    """Found by `spore simulate shared-half-upgraded --seed 690158023203`."""
    bench = Bench(tmp_path)
    path = "peers/b/notes.txt"
    older, chosen = bench.arrive(OLD), bench.arrive(b"another version")
    bench.manifest.records = [record_of(NEW), older, chosen]
    bench.publish(older, path)
    (bench.root / path).write_bytes(b"another version")
    bench.publish(bench.arrive(NEW), path, over=older.digest)
    assert (bench.root / path).read_bytes() == b"another version"


def test_a_replica_that_was_only_touched_is_replaced_below_peers(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    path = "peers/b/notes.txt"
    older = bench.arrive(OLD)
    bench.manifest.records = [record_of(NEW), older]
    bench.publish(older, path)
    (bench.root / path).touch()
    bench.publish(bench.arrive(NEW), path, over=older.digest)
    assert (bench.root / path).read_bytes() == NEW


def test_a_users_listed_file_that_was_touched_stays_below_peers(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    path = "peers/b/notes.txt"
    bench.publish(bench.arrive(OLD), path)
    bench.manifest.places[path] = replace(bench.manifest.places[path], published=False)
    after = Bench(tmp_path, manifest=bench.manifest)
    after.manifest.records = [record_of(NEW)]
    (after.root / path).touch()
    after.publish(after.arrive(NEW), path)
    assert (after.root / path).read_bytes() == OLD


def test_a_replica_that_is_open_for_writing_is_not_replaced(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    older = bench.arrive(OLD)
    bench.publish(older)
    with (bench.root / PATH).open("ab") as program:
        bench.publish(bench.arrive(NEW), over=older.digest)
        program.write(b"buffered")
    assert (bench.root / PATH).read_bytes() == OLD + b"buffered"


def test_a_referenced_file_that_a_shared_root_peer_displaced_is_found_and_kept(
    tmp_path: Path,
) -> None:
    bench, root_peer = Bench(tmp_path, node="alpha", shared=True), Bench(tmp_path, node="beta", shared=True)
    bench.write(PATH, OLD)
    accepted = bench.blobstore.accept_file(PATH, copy_max_bytes=0)
    assert accepted.place is not None
    bench.blobstore.recorded(accepted.place)
    entry = Entry(record_of(OLD), Referenced(accepted.place))
    root_peer.manifest.places[PATH] = accepted.place
    ((_, aside),) = root_peer.publish(root_peer.arrive(NEW), PATH, over=accepted.digest).moved
    (followed,) = Bench(tmp_path, node="alpha", shared=True).blobstore.followed([entry])
    assert isinstance(followed.source, PrivateCopy)
    assert followed.source.place.path != aside.path
    assert root_peer.blobstore.unlink([aside]) == ()
    assert (bench.root / followed.source.place.path).read_bytes() == OLD


def test_a_referenced_file_displaced_just_before_a_crash_is_found_again(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.write(PATH, OLD)
    accepted = bench.blobstore.accept_file(PATH, copy_max_bytes=0)
    assert accepted.place is not None
    entry = Entry(record_of(OLD), Referenced(accepted.place))  # as if hard links were impossible
    assert bench.blobstore.followed([entry]) == (entry,)
    bench.manifest.places[PATH] = accepted.place
    bench.blobstore.publish([Publication(bench.arrive(NEW), PATH, over=accepted.digest)])  # nothing of it is committed
    (followed,) = Bench(tmp_path).blobstore.followed([entry])
    assert isinstance(followed.source, PrivateCopy)
    assert (bench.root / followed.source.place.path).read_bytes() == OLD


def test_a_version_displaced_just_before_a_crash_is_found_by_the_next_start(tmp_path: Path) -> None:
    """The manifest still lists it at its old path. Found by `swarm --seed 2058`."""
    bench = Bench(tmp_path)
    old = bench.arrive(OLD)
    bench.publish(old, PATH)
    assert bench.blobstore.unrecorded() == ()
    bench.blobstore.publish([Publication(bench.arrive(NEW), PATH)])  # and nothing of it is committed
    after = Bench(tmp_path, manifest=bench.manifest)
    (found,) = after.blobstore.unrecorded()
    assert (found.digest, found.private) == (old.digest, True)
    assert (after.root / found.path).read_bytes() == OLD
    assert after.blobstore.sweep(True, True) == 0
    after.manifest.places[found.path] = found
    assert Bench(tmp_path, manifest=after.manifest).blobstore.unrecorded() == ()
