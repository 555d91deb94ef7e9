"""spore aborts its own unfinished multipart uploads once nobody will resume them, and no others."""

import os
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from node.copying.bucket_jobs import local
from node.copying.bucket_jobs.jobs import State, TransferJob
from node.copying.mirror.endpoint.access import login_access
from node.objectstore.abandoned import abort_abandoned, abort_obsolete
from node.objectstore.bucket import Bucket, Unfinished
from node.objectstore.locations import read_location
from node.objectstore.uploads import WHOLE_BYTES_MAX, MultipartUpload, upload
from node.objectstore.values import ANYTHING, BucketError, InMemory
from node.reader.backups.layout import folder_of, part_key
from protocol.retention.unfinished_uploads import QUIET_SECONDS, RESUMABLE_SECONDS
from tests.support.servers.buckets import Store, s3_store
from tests.support.servers.gates import Asked, Reply, error

pytestmark = pytest.mark.system

LARGE = InMemory(bytes(WHOLE_BYTES_MAX + 1))
PART = "run/" + folder_of("watch/run") + part_key(bytes(32))


@pytest.fixture(scope="module")
def store() -> Iterator[Store]:
    with s3_store() as started:
        yield started


@pytest.fixture
def url(store: Store) -> str:
    store.gate.reset()
    return store.new_bucket()


@pytest.fixture
def bucket(store: Store, url: str) -> Iterator[Bucket]:
    with store.open(url) as opened:
        yield opened


def begin_unlabeled(store: Store, url: str, key: str) -> None:
    place = {"Bucket": read_location(url).bucket, "Key": key}
    upload_id = store.sdk.create_multipart_upload(**place)["UploadId"]
    store.sdk.upload_part(**place, UploadId=upload_id, PartNumber=1, Body=bytes(1000))


def test_an_upload_whose_id_was_lost_is_aborted_when_its_stream_part_is_stored(
    store: Store, url: str, bucket: Bucket
) -> None:
    store.gate.fail(
        1,
        lambda asked, answer: replace(answer(), cut_at=-1),
        lambda asked: "uploads" in asked.query and asked.method == "POST",
    )
    upload(bucket, PART, LARGE, "v1", ANYTHING)
    assert bucket.control.retries
    assert (store.unfinished(url), bucket.interrupted) == ([], {})


def test_only_our_own_uploads_below_the_prefix_are_aborted_and_only_after_a_week(
    store: Store, url: str, bucket: Bucket
) -> None:
    for key in ("run/ours", "other/ours"):
        MultipartUpload(bucket, key, LARGE, "v1").begin()
    for key in (PART, "run/theirs"):
        begin_unlabeled(store, url, key)
    store.gate.clock_seconds = RESUMABLE_SECONDS - 3600
    abort_abandoned(bucket, "run/")
    assert len(store.unfinished(url)) == 4
    store.gate.clock_seconds = RESUMABLE_SECONDS + 3600
    abort_abandoned(bucket, "run/")
    assert sorted(store.unfinished(url)) == ["other/ours", "run/theirs"]


@pytest.mark.parametrize("field", [b"Initiated", b"LastModified"])
def test_an_upload_of_unknown_age_stays(store: Store, url: str, bucket: Bucket, field: bytes) -> None:
    def undated(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        reply = answer()
        return replace(reply, body=re.sub(rb"<%b>.*?</%b>" % (field, field), b"", reply.body))

    MultipartUpload(bucket, "a", LARGE, "v1").begin()
    store.gate.rule, store.gate.clock_seconds = undated, 2 * RESUMABLE_SECONDS
    abort_abandoned(bucket, "")
    assert store.unfinished(url) == ["a"]


def interrupt(store: Store, bucket: Bucket) -> Unfinished:
    store.gate.fail(1, error(400, "Broken"), lambda asked: asked.method == "PUT" and asked.size > 1000)
    with pytest.raises(BucketError, match="Broken"):
        upload(bucket, "a", LARGE, "v1")
    (upload_id,) = bucket.interrupted
    return Unfinished("", upload_id, "a")


def test_an_obsolete_upload_stays_while_another_node_sends_it(store: Store, url: str, bucket: Bucket) -> None:
    interrupted = interrupt(store, bucket)
    assert not abort_obsolete(bucket, interrupted, 2 * QUIET_SECONDS)
    assert store.unfinished(url) == ["a"]
    store.gate.clock_seconds = QUIET_SECONDS + 60
    assert abort_obsolete(bucket, interrupted, 2 * QUIET_SECONDS)
    assert store.unfinished(url) == []


def test_an_obsolete_upload_is_aborted_on_a_store_that_lists_none(store: Store, url: str, bucket: Bucket) -> None:
    store.gate.fail(100, error(501, "NotImplemented"), lambda asked: asked.method == "GET")
    assert abort_obsolete(bucket, interrupt(store, bucket), 2 * QUIET_SECONDS)
    assert store.unfinished(url) == []


def test_a_resumed_upload_is_no_longer_interrupted(store: Store, bucket: Bucket) -> None:
    interrupt(store, bucket)
    assert MultipartUpload(bucket, "a", LARGE, "v1").find()
    assert bucket.interrupted == {}


def test_a_transfer_of_a_large_file_aborts_the_abandoned_uploads_of_earlier_ones(
    store: Store, url: str, bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def transfer() -> None:
        order = TransferJob(os.path.join(tmp_path, ""), f"{url}/data/")
        with local.prepared(order, "", read_location(order.destination), login_access(), None) as direction:
            assert local.run(direction, "", State()) is None

    for name, value in store.env.items():
        monkeypatch.setenv(name, value)
    MultipartUpload(bucket, "data/deleted", LARGE, "v1").begin()
    store.gate.clock_seconds = 2 * RESUMABLE_SECONDS
    store.gate.seen.clear()
    (tmp_path / "small").write_bytes(b"1")
    transfer()
    assert [asked for asked in store.gate.seen if "uploads" in asked.query] == []
    (tmp_path / "large").write_bytes(LARGE.content)
    transfer()
    assert store.unfinished(url) == []
