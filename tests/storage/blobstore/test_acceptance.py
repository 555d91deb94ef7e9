"""Ingestion makes content durable before it is announced, and keeps exactly the bytes that it hashed."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from protocol.chunks import CHUNK_BYTES
from protocol.effects import Inline, PrivateCopy, Referenced
from storage.blobstore.disk_space import DiskLimits, DiskUsage
from storage.blobstore.ingest import INLINE_BYTES_MAX
from storage.blobstore.safe_paths import signature_of
from storage.errors import (
    BlobChangedError,
    ClaimedElsewhereError,
    FileChangingError,
    FileGoneError,
    InvalidPathError,
    NoSpaceError,
    StorageFailedError,
)
from storage.files import FileLayer
from tests.support.disks.blobstores import TIB, Bench, failing_once, hashed, record_of, some_bytes
from tests.support.disks.plain_files import PlainFiles
from tests.support.disks.recording import FailingFiles

BIG = some_bytes(2 * CHUNK_BYTES + 3)
PATH = "games/1.db"


class CloningFiles(FileLayer):
    """A file system with reflinks, simulated by copying."""

    def reflink(self, source_fd: int, target_fd: int) -> None:
        os.pwrite(target_fd, os.pread(source_fd, os.fstat(source_fd).st_size, 0), 0)


@pytest.mark.parametrize("size", [0, 1, INLINE_BYTES_MAX])
def test_up_to_64_kib_the_bytes_go_into_the_log(tmp_path: Path, size: int) -> None:
    bench = Bench(tmp_path)
    content = some_bytes(size)
    path = bench.write(PATH, content)
    path.chmod(0o4640)
    accepted = bench.blobstore.accept_file(PATH)
    digest, plain, leaves = hashed(content)
    assert accepted.source == Inline(content)
    assert (accepted.digest, accepted.blake3, accepted.size, accepted.mode) == (digest, plain, size, 0o640)
    assert accepted.leaves == tuple(leaves)
    assert accepted.place is not None
    assert (accepted.place.path, accepted.place.private) == (PATH, False)


def test_a_larger_file_gets_a_private_copy(tmp_path: Path) -> None:
    bench = Bench(tmp_path, PlainFiles())
    path = bench.write(PATH, BIG)
    accepted = bench.blobstore.accept_file(PATH)
    assert isinstance(accepted.source, PrivateCopy)
    assert accepted.source.place.private
    assert bench.manifest.leaves[accepted.digest] == tuple(hashed(BIG)[2])
    path.write_bytes(b"the user goes on")
    assert bench.read(accepted.digest) == BIG
    assert bench.staged() == []


def test_beyond_the_limit_of_copies_the_users_file_is_referenced(tmp_path: Path) -> None:
    no_links = FailingFiles(PlainFiles(), verbs={"link"}, at=1, code=errno.EPERM, times=9)
    bench = Bench(tmp_path, no_links, copy_max_bytes=CHUNK_BYTES)
    path = bench.write(PATH, BIG)
    accepted = bench.blobstore.accept_file(PATH)
    assert accepted.source == Referenced(accepted.place)  # type: ignore[arg-type]
    assert isinstance(bench.blobstore.accept_file(PATH, copy_max_bytes=len(BIG)).source, PrivateCopy)
    assert accepted.place is not None
    bench.manifest.places = {PATH: accepted.place}
    os.unlink(bench.root / f".spore/versions/{accepted.digest.hex()}")
    blob = bench.blobstore.open_blob(accepted.digest)
    assert blob is not None
    with open(path, "ab") as user:
        user.write(b"more")
    with pytest.raises(BlobChangedError):
        blob.check()
    blob.close()


def test_with_reflinks_a_file_of_any_size_gets_a_private_copy(tmp_path: Path) -> None:
    bench = Bench(tmp_path, CloningFiles(), copy_max_bytes=0)
    bench.write(PATH, BIG)
    accepted = bench.blobstore.accept_file(PATH)
    assert isinstance(accepted.source, PrivateCopy)
    assert bench.read(accepted.digest) == BIG


def test_a_full_disk_still_accepts_by_reference_so_that_it_can_evacuate(tmp_path: Path) -> None:
    limits = DiskLimits(min_free_bytes=TIB)
    bench = Bench(tmp_path, PlainFiles(), usage=lambda: DiskUsage(TIB, 1000), limits=limits)
    bench.write(PATH, BIG)
    assert isinstance(bench.blobstore.accept_file(PATH).source, Referenced)
    with pytest.raises(NoSpaceError, match="min_free_bytes"):
        bench.blobstore.accept_bytes(b"new bytes need new room")
    assert bench.staged() == []


def test_the_same_bytes_accepted_twice_are_kept_once(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.write("a", BIG)
    bench.write("b", BIG)
    first, second = bench.blobstore.accept_file("a"), bench.blobstore.accept_file("b")
    assert first.source == second.source
    assert Bench(tmp_path).blobstore.accept_bytes(BIG).source == first.source  # also after a restart


def test_a_pending_removal_skips_a_copy_that_a_new_put_has_pinned(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    old = bench.arrive(BIG)
    [(_, place)] = bench.publish(old, None).done
    del bench.manifest.places[place.path]  # its last version was deleted, and an Unlink is pending
    accepted = [bench.blobstore.accept_bytes(BIG), bench.blobstore.accept_stream([BIG])]
    assert [a.source for a in accepted] == [PrivateCopy(place)] * 2

    [why] = bench.blobstore.unlink([place])
    assert "pinned by a put" in why
    bench.blobstore.unpin(place)
    assert bench.blobstore.sweep(starting=False) == 0  # one put was rejected, but the other still pins it
    assert bench.read(old.digest) == BIG
    bench.manifest.places[place.path] = place
    bench.blobstore.unpin(place)
    bench.blobstore.sweep(starting=False)
    assert bench.read(old.digest) == BIG


def test_a_later_sweep_removes_a_copy_that_only_rejected_puts_had_pinned(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    source = bench.blobstore.accept_bytes(BIG).source
    assert isinstance(source, PrivateCopy)
    assert len(bench.blobstore.unlink([source.place])) == 1
    bench.blobstore.unpin(source.place)
    assert bench.blobstore.sweep(starting=False) == len(BIG)
    assert not (bench.root / source.place.path).exists()
    assert bench.blobstore.sweep(starting=False) == 0


def test_a_forgotten_pin_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("storage.blobstore.private.PIN_SECONDS_MAX", 0.0)
    bench = Bench(tmp_path)
    source = bench.blobstore.accept_bytes(BIG).source
    assert isinstance(source, PrivateCopy)
    assert bench.blobstore.unlink([source.place]) == ()
    assert not (bench.root / source.place.path).exists()


def test_an_acceptance_that_failed_pins_nothing(tmp_path: Path) -> None:
    failing = FailingFiles(verbs={"fsync_dir"}, at=1 << 30, code=errno.EIO)
    bench = Bench(tmp_path, failing)
    [(_, place)] = bench.publish(bench.arrive(BIG), None).done
    failing.at = failing.calls + 1
    with pytest.raises(StorageFailedError):
        bench.blobstore.accept_bytes(BIG)
    assert bench.blobstore.unlink([place]) == ()


def test_a_damaged_leftover_under_the_private_name_is_replaced(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    leftover = bench.root / f".spore/versions/{record_of(BIG).digest.hex()}"
    leftover.write_bytes(b"!" + BIG[1:])
    accepted = bench.blobstore.accept_bytes(BIG)
    assert isinstance(accepted.source, PrivateCopy)
    assert leftover.read_bytes() == BIG


@pytest.mark.parametrize("size", [100, len(BIG)])
def test_a_file_that_changes_while_it_is_read_is_not_accepted(tmp_path: Path, size: int) -> None:
    class Writing(PlainFiles):
        armed = True

        def pread(self, fd: int, size_bytes: int, offset: int) -> bytes:
            piece = super().pread(fd, size_bytes, offset)
            if self.armed and offset == 0 and len(piece) >= 100:
                self.armed = False
                with open(tmp_path / "files" / PATH, "ab") as user:
                    user.write(b"more")
            return piece

    writing = Writing()
    writing.armed = False
    bench = Bench(tmp_path, writing)
    bench.write(PATH, some_bytes(size))
    writing.armed = True
    with pytest.raises(FileChangingError):
        bench.blobstore.accept_file(PATH)
    assert bench.staged() == []
    assert os.listdir(bench.store.versions) == []
    assert bench.blobstore.accept_file(PATH).size == size + 4


def test_a_file_that_is_replaced_while_it_is_read_is_not_accepted(tmp_path: Path) -> None:
    class Replacing(PlainFiles):
        armed = False

        def fsync(self, fd: int) -> None:
            super().fsync(fd)

        def pread(self, fd: int, size_bytes: int, offset: int) -> bytes:
            if self.armed:
                self.armed = False
                bench.write("games/new", BIG)
                os.replace(bench.root / "games/new", bench.root / PATH)
            return super().pread(fd, size_bytes, offset)

    replacing = Replacing()
    bench = Bench(tmp_path, replacing)
    bench.write(PATH, BIG)
    replacing.armed = True
    with pytest.raises(FileChangingError):
        bench.blobstore.accept_file(PATH)


def test_a_file_that_changed_since_the_scan_is_retried(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    path = bench.write(PATH, b"first")
    seen = signature_of(path.stat())
    path.write_bytes(b"second")
    with pytest.raises(FileChangingError, match="since the scan"):
        bench.blobstore.accept_file(PATH, seen)
    path.unlink()
    with pytest.raises(FileGoneError):
        bench.blobstore.accept_file(PATH, seen)
    with pytest.raises(FileGoneError):
        bench.blobstore.accept_file("no/such/folder", seen)


@pytest.mark.parametrize(
    "path", ["../out", "/etc/hosts", "a\0b", "x" * 300, "a/./b", "", ".spore/store", "\udcff", "a/../b"]
)
def test_paths_outside_the_root_or_inside_dot_spore_are_rejected(tmp_path: Path, path: str) -> None:
    with pytest.raises(InvalidPathError):
        Bench(tmp_path).blobstore.accept_file(path)


def test_links_folders_and_pipes_are_refused(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    secret = tmp_path / "secret"
    secret.mkdir()
    (secret / "file").write_bytes(b"secret")
    (bench.root / "link").symlink_to(secret / "file")
    (bench.root / "folder").symlink_to(secret)
    (bench.root / "inside").mkdir()
    os.mkfifo(bench.root / "pipe")
    for path in ("link", "folder/file", "folder", "inside", "pipe"):
        with pytest.raises(InvalidPathError):
            bench.blobstore.accept_file(path)


def test_only_one_of_two_shared_root_peers_ingests_a_file(tmp_path: Path) -> None:
    a, b = (Bench(tmp_path, node=node, shared=True) for node in ("node-a", "node-b"))
    a.write(PATH, BIG)
    a.blobstore.accept_file(PATH)
    with pytest.raises(ClaimedElsewhereError, match="node-a"):
        b.blobstore.accept_file(PATH)
    for claim in a.blobstore.store.claims.iterdir():
        os.utime(claim, (0, 0))
    assert b.blobstore.accept_file(PATH, take_over=True).size == len(BIG)


def test_bytes_from_the_command_line_are_inline_or_kept(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    small, large = bench.blobstore.accept_bytes(b"small"), bench.blobstore.accept_bytes(BIG, 0o600)
    assert (small.source, small.place) == (Inline(b"small"), None)
    assert isinstance(large.source, PrivateCopy)
    assert (large.digest, large.blake3) == hashed(BIG)[:2]
    assert large.mode == 0o600
    assert bench.read(large.digest) == BIG


@pytest.mark.parametrize("block", [1000, INLINE_BYTES_MAX, CHUNK_BYTES + 1])
def test_a_stream_of_any_blocks_is_accepted_as_its_bytes(tmp_path: Path, block: int) -> None:
    bench = Bench(tmp_path)
    accepted = bench.blobstore.accept_stream(BIG[at : at + block] for at in range(0, len(BIG), block))
    assert accepted.digest == record_of(BIG).digest
    assert bench.read(accepted.digest) == BIG
    assert bench.staged() == []


def test_an_aborted_stream_leaves_nothing(tmp_path: Path) -> None:
    bench = Bench(tmp_path)

    def breaking() -> Iterator[bytes]:
        yield BIG
        raise ConnectionError("the client went away")

    with pytest.raises(ConnectionError):
        bench.blobstore.accept_stream(breaking())
    assert bench.staged() == []
    assert os.listdir(bench.store.versions) == []


@pytest.mark.parametrize("content", [b"a small database", BIG])
def test_a_snapshot_is_ingested_and_its_temp_file_removed(tmp_path: Path, content: bytes) -> None:
    bench = Bench(tmp_path)
    temp_file = bench.blobstore.temp_file()
    temp_file.write_bytes(content)
    accepted = bench.blobstore.accept_temp_file(temp_file)
    assert accepted.digest == record_of(content).digest
    assert isinstance(accepted.source, Inline if len(content) < INLINE_BYTES_MAX else PrivateCopy)
    assert bench.staged() == []


def test_a_replica_that_a_user_modified_is_no_longer_known(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.publish(bench.arrive(BIG), PATH)
    bench.manifest.places.clear()
    path = bench.write(PATH, b"a user's own work")
    accepted = bench.blobstore.accept_file(PATH)
    assert not bench.blobstore.knows(PATH, signature_of(path.stat()))  # until the agent commits the new location
    assert accepted.place is not None
    bench.manifest.places[PATH] = accepted.place
    assert bench.blobstore.knows(PATH, signature_of(path.stat()))


@pytest.mark.costly
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_call_that_fails_loses_nothing_and_the_next_acceptance_works(tmp_path: Path, code: int) -> None:
    verbs = {"open", "pread", "pwrite", "fsync", "fsync_dir", "rename", "unlink", "fstat", "lstat"}
    for at in range(1, 60):
        failing = FailingFiles(PlainFiles(), verbs=verbs, at=10**9, code=code)
        bench = Bench(tmp_path / str(at), failing)
        path = bench.write(PATH, BIG)
        failing.at = failing.calls + at
        failed = failing_once(lambda bench=bench: bench.blobstore.accept_file(PATH))  # type: ignore[misc]
        if not failing.has_failed:
            assert not failed
            return
        assert path.read_bytes() == BIG
        accepted = bench.blobstore.accept_file(PATH)
        assert isinstance(accepted.source, PrivateCopy)
        assert bench.read(accepted.digest) == BIG
        put_failed = FailingFiles(PlainFiles(), verbs=verbs, at=10**9, code=code)
        put = Bench(tmp_path / f"put {at}", put_failed)
        put_failed.at = put_failed.calls + at
        failing_once(lambda put=put: put.blobstore.accept_bytes(BIG))  # type: ignore[misc]
        put_failed.at = 10**9
        assert put.blobstore.accept_bytes(BIG).digest == accepted.digest
    pytest.fail("an acceptance needs fewer calls")


def test_a_disk_error_message_says_what_to_do(tmp_path: Path) -> None:
    failing = FailingFiles(PlainFiles(), verbs={"pwrite"}, at=1, code=errno.ENOSPC)
    bench = Bench(tmp_path, failing)
    message = r"^cannot store the content of a put: the disk is full; free some space$"
    with pytest.raises(StorageFailedError, match=message):  # a file would be linked instead; see test_quotas.py
        bench.blobstore.accept_bytes(BIG)
