"""A directory is an object store with conditional writes, also through two sshfs mounts."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from node.objectstore import directory
from node.objectstore.locations import VOLUME, directory_in, directory_location
from node.objectstore.opening import open_bucket
from node.objectstore.uploads import WHOLE_BYTES_MAX, upload
from node.objectstore.values import ANYTHING, BucketError, BucketUnavailableError, InMemory
from node.run.agent.bucket import LEASES, BucketLease
from storage.portable.walk import files_below
from tests.support.clusters.shared_roots import mounted, sshd  # noqa: F401 - a fixture
from tests.support.disks.trees import write

pytestmark = pytest.mark.system


@pytest.fixture
def root(tmp_path):
    write(tmp_path / "volume" / VOLUME, b"1")
    return tmp_path / "volume"


def opened(root):
    return open_bucket(directory_location(root))


def test_a_mistyped_address_is_no_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for text in ("a b%20/c:d", "./a b%20/c:d/", (tmp_path / "a b%20/c:d").as_uri()):
        assert directory_in(text) == tmp_path / "a b%20/c:d"
    assert not any(map(directory_in, ("", "s3://bucket", "s3:/bucket", "me@host:/runs")))


@pytest.mark.main
def test_a_large_object_is_one_file_and_abandoned_drafts_are_deleted(root):
    os.utime(write(root / ".spore/drafts/old"), (0, 0))
    write(root / ".spore/drafts/live")
    write(root / "a/.nfs0001")
    content, bucket, received = os.urandom(WHOLE_BYTES_MAX + 1), opened(root), bytearray()
    upload(bucket, "a/b", InMemory(content), "1", ANYTHING)
    (info,) = bucket.objects("a/")
    bucket.read(info, received.extend, 5, 3 << 20)
    assert (received, (root / "a/b").read_bytes()) == (content[5 : 3 << 20], content)
    assert os.listdir(root / ".spore/drafts") == ["live"]


@pytest.mark.main
def test_two_mounts_lose_no_conditional_update(root, sshd, tmp_path):  # noqa: F811
    def count(mount):
        bucket, written = opened(mount), []
        while len(written) < 15:
            with suppress(BucketError):
                version, content = bucket.get("a/count") or (None, b"0")
                bucket.put("a/count", b"%4d" % (int(content) + 1), version)
                written.append(int(content))
        return written

    with mounted(sshd, root, tmp_path / "1") as first, mounted(sshd, root, tmp_path / "2") as second:
        with ThreadPoolExecutor() as threads:
            results = list(threads.map(count, (first, second, root)))
        assert len({number for written in results for number in written}) == 45


def test_a_writer_that_was_frozen_after_its_check_replaces_nothing(root, monkeypatch):
    frozen = opened(root)
    monkeypatch.setattr(directory, "LOCK_SECONDS", 0.2)
    monkeypatch.setattr(frozen, "require", lambda *_: opened(root).put("lease", b"next"))
    with pytest.raises(BucketError):
        frozen.put("lease", b"frozen")
    assert (root / "lease").read_bytes() == b"next"


@pytest.mark.main
@pytest.mark.parametrize("below", ["nothing", VOLUME])
def test_the_directory_below_an_unmounted_volume_is_not_used(root, below):
    bucket = opened(root)
    root.rename(root.with_name("away"))
    write(root / below, b"2")
    for request in (bucket.get, bucket.delete, lambda key: list(bucket.objects(key)), lambda key: bucket.put(key, b"")):
        with pytest.raises(BucketUnavailableError):
            request(below)
    assert list(files_below(root)) == [below]


def test_retries_at_a_quota_leave_no_file_and_are_no_progress(root, monkeypatch):
    def refuse(_):
        raise OSError(errno.EDQUOT, "quota")

    bucket = opened(root)
    monkeypatch.setattr(os, "fsync", refuse)
    for _ in range(2):
        with pytest.raises(BucketError, match="quota"):
            bucket.put("part", b"12345", ANYTHING)
    assert (list(files_below(root)), bucket.control.sent_bytes) == ([VOLUME], 5)


def test_a_volume_that_hangs_does_not_keep_a_run_from_exiting(root, monkeypatch):
    monkeypatch.setattr("node.run.agent.bucket.RELEASE_SECONDS", 0.01)
    said = []
    lease = BucketLease(open_bucket(directory_location(root)), "run7", said.append)
    lease.acquire()
    path = root / LEASES / "run7.json"
    path.unlink()
    os.mkfifo(path)  # a reader blocks, as on a hard NFS mount without its server
    lease.release("unsafe", 74)
    assert "does not answer" in said[0]
    path.write_text("damaged")  # ends the blocked thread


def test_a_multipart_upload_is_refused(root):
    with opened(root) as bucket, pytest.raises(BucketError, match="only the snapshots of runs"):
        bucket.parts("key", "upload")


@pytest.mark.parametrize(("store_mode", "object_mode"), [(0o755, 0o600), (0o775, 0o660)])
def test_only_the_writers_of_a_directory_may_read_its_objects(root, store_mode, object_mode):
    (root / ".spore").chmod(store_mode)
    usual = os.umask(0)
    try:
        opened(root).put("a", b"a")
    finally:
        os.umask(usual)
    assert (root / "a").stat().st_mode & 0o777 == object_mode
