"""Objects, responses and keys that exceed the real limits of the object stores' client."""

import os
from contextlib import closing

import pytest

from node.objectstore import backup_keys, bucket, directory, s3, transport
from node.objectstore.locations import KEY_BYTES_MAX, VOLUME, directory_location, read_location
from node.objectstore.opening import open_bucket
from node.objectstore.uploads import upload
from node.objectstore.values import ANYTHING, BucketError, InMemory
from tests.support.disks.blobstores import record_of, some_bytes
from tests.support.disks.trees import write
from tests.support.servers.buckets import CLOSED
from tests.support.servers.gates import Gate, Reply

XML = {"content-type": "application/xml"}


@pytest.fixture
def volume(tmp_path):
    write(tmp_path / VOLUME, b"1")
    with open_bucket(directory_location(tmp_path)) as opened:
        yield opened


@pytest.fixture
def gate():
    with closing(Gate(0, "s3")) as made:
        yield made


@pytest.fixture
def served(gate):
    with open_bucket(read_location("s3://bkt", gate.url), env=CLOSED, anonymous=True) as opened:
        yield opened


@pytest.mark.costly
def test_an_object_gets_its_name_only_after_its_last_sync(volume, tmp_path, monkeypatch):
    content = some_bytes(1 << 20) * (directory.SYNC_BYTES >> 20) + b"end"
    synced_sizes = []

    def sync(file):
        if not (tmp_path / "part").exists():
            synced_sizes.append(os.fstat(file if isinstance(file, int) else file.fileno()).st_size)

    monkeypatch.setattr(os, "fsync", sync)
    upload(volume, "part", InMemory(content), "1", ANYTHING)
    assert {directory.SYNC_BYTES, len(content)} <= set(synced_sizes)
    assert (tmp_path / "part").read_bytes() == content


@pytest.mark.costly
def test_an_object_that_is_too_large_for_memory_is_an_error_and_not_absent(gate, served):
    headers = {"content-length": str(bucket.SMALL_BYTES_MAX + 1), "etag": '"1"'}
    gate.rule = lambda *_: Reply(200, headers, unsized=True)
    with pytest.raises(BucketError, match="too many to read"):
        served.get("lease")
    assert [asked.method for asked in gate.seen] == ["HEAD"]


@pytest.mark.costly
def test_an_overlong_listing_is_an_error_and_not_an_empty_one(gate, served):
    document = b"<ListBucketResult></ListBucketResult>"
    gate.rule = lambda *_: Reply(200, XML, document.ljust(transport.ANSWER_BYTES_MAX + 1))
    with pytest.raises(BucketError, match="too long"):
        list(served.objects(""))


@pytest.mark.costly
def test_endless_pages_of_unfinished_uploads_do_not_block_a_new_upload(gate, served):
    def answer(asked, _):
        page = int(asked.query.get("upload-id-marker", 0)) + 1
        row = f"<Upload><Key>part.{page}</Key><UploadId>{page}</UploadId></Upload>"
        markers = f"<NextKeyMarker>part.{page}</NextKeyMarker><NextUploadIdMarker>{page}</NextUploadIdMarker>"
        more = f"<IsTruncated>{str(page < 2 * s3.UPLOAD_PAGES_MAX).lower()}</IsTruncated>"
        return Reply(
            200, XML, f"<ListMultipartUploadsResult>{row}{markers}{more}</ListMultipartUploadsResult>".encode()
        )

    gate.rule = answer
    assert served.find_upload("part", []) is None
    assert len(gate.seen) == s3.UPLOAD_PAGES_MAX


@pytest.mark.parametrize("prefix", ["", "p" * 500])
@pytest.mark.parametrize("letter", ["a", "ü", "語"])
def test_overlong_paths_that_differ_only_at_their_ends_get_different_keys_that_fit(prefix, letter):
    keys = backup_keys.Keys(prefix)
    folder = "/".join([letter * 80] * (backup_keys.PREFIX_AND_PATH_BYTES_MAX // 80))
    found = set()
    for name in ("step-1.pt", "step-2.pt"):
        record = record_of(b"weights", f"model/{name}", hlc=1_800_000_000_000 << 16)
        newest = keys.newest(f"{folder}/{name}", record)
        found |= {newest, keys.kept(newest, backup_keys.version_of(record))}
    assert len(found) == 4
    assert all(len(key.encode()) <= KEY_BYTES_MAX for key in found)
