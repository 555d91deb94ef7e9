"""The common contract of S3, GCS and Azure, checked with each provider's library, and behaviour under faults."""

import random
import re
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

import pytest

from node.objectstore import s3, timeouts, uploads
from node.objectstore.bucket import Bucket
from node.objectstore.comparison import is_same
from node.objectstore.copies import copy
from node.objectstore.locations import read_location
from node.objectstore.opening import open_bucket
from node.objectstore.uploads import PART_BYTES, MultipartUpload, upload
from node.objectstore.values import (
    ANYTHING,
    BucketCredentialsError,
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    BucketUnusableError,
    Info,
    InMemory,
    ObjectConflictError,
    RequestAbortedError,
    RequestControl,
)
from tests.support.servers.buckets import STORES, Store
from tests.support.servers.gates import Asked, Reply, error

pytestmark = [pytest.mark.system, pytest.mark.slow(cases=["az"])]

LARGE = random.Random(1).randbytes(2 * PART_BYTES + 12_345)
OTHER = LARGE[:-1] + b"?"
NAMES = ["a b", "a+b", "a%20b", "a&b=c?d#e", "grüße/日本語.txt", "<a>'\"", "~*()!", "a;b,c:@$"]


@pytest.fixture(scope="module", params=list(STORES))
def store(request: pytest.FixtureRequest) -> Iterator[Store]:
    with STORES[request.param]() as started:
        yield started


@pytest.fixture
def url(store: Store) -> str:
    store.gate.reset()
    return store.new_bucket()


@pytest.fixture
def bucket(store: Store, url: str) -> Iterator[Bucket]:
    with store.open(url) as opened:
        yield opened


def described(bucket: Bucket, key: str) -> Info:
    info = bucket.stat(key)
    assert info is not None
    return info


def is_part(asked: Asked) -> bool:
    return asked.method == "PUT" and asked.size > 10_000


def is_completion(asked: Asked) -> bool:
    return (asked.method, "uploadId" in asked.query) == ("POST", True) or (
        asked.method == "PUT" and asked.query.get("comp") == "blocklist"
    )


def unanswered(asked: Asked, store: Callable[[], Reply]) -> Reply:
    return replace(store(), cut_at=-1)


@pytest.mark.main
def test_names_and_metadata_are_preserved(store: Store, url: str, bucket: Bucket) -> None:
    for name in NAMES:
        bucket.put(f"p/{name}", name.encode(), metadata={"name": f" {name}\n"})
    bucket.put("p2", b"")
    assert store.contents(f"{url}/p") == {name: name.encode() for name in NAMES}
    assert sorted((info.key, info.size) for info in bucket.objects("p/")) == sorted(
        (f"p/{name}", len(name.encode())) for name in NAMES
    )
    assert [described(bucket, f"p/{name}").metadata["name"] for name in NAMES] == [f" {name}\n" for name in NAMES]
    assert bucket.get("p2") == (described(bucket, "p2"), b"")
    bucket.delete("p2")
    bucket.delete("p2")
    assert (bucket.stat("p2"), bucket.get("p2")) == (None, None)


@pytest.mark.main
def test_a_write_replaces_only_the_expected_object(store: Store, url: str, bucket: Bucket) -> None:
    first = bucket.put("a", b"first")
    with pytest.raises(ObjectConflictError):
        bucket.put("a", b"second")
    bucket.put("a", b"second", next(bucket.objects("a")))
    with pytest.raises(ObjectConflictError):
        bucket.put("a", b"third", first)
    with pytest.raises(ObjectConflictError):
        bucket.read(first, bytes)
    assert store.contents(url) == {"a": b"second"}
    bucket.put("a", b"third", ANYTHING)
    assert store.contents(url) == {"a": b"third"}


@pytest.mark.main
def test_an_interrupted_download_resumes(store: Store, url: str, bucket: Bucket) -> None:
    store.write(f"{url}/a", LARGE[:300_000])
    info, got = described(bucket, "a"), bytearray()
    store.gate.fail(2, lambda asked, answer: replace(answer(), cut_at=70_000))
    bucket.read(info, got.extend, 5, 250_000)
    assert got == LARGE[5:250_000]
    assert (bucket.control.received_bytes, bucket.control.retries) == (len(got), 2)


def test_a_full_disk_is_not_mistaken_for_a_network_error(bucket: Bucket) -> None:
    def write(piece: memoryview) -> None:
        raise OSError(28, "No space left on device")

    with pytest.raises(OSError, match="No space"):
        bucket.read(bucket.put("a", b"a"), write)
    assert bucket.control.retries == 0


@pytest.mark.main
def test_an_upload_resumes_from_the_parts_in_the_store(store: Store, url: str, bucket: Bucket) -> None:
    store.gate.fail(1, error(400, "Broken"), lambda asked: is_part(asked) and asked.size < PART_BYTES)
    with pytest.raises(BucketError, match="cannot be written: 400 Broken"):
        upload(bucket, "a b+c", InMemory(LARGE), "v1", metadata={"kind": "models"})
    assert store.contents(url) == {}
    with store.open(url) as other:
        info = upload(other, "a b+c", InMemory(LARGE), "v1", metadata={"kind": "models"})
        assert upload(other, "a b+c", InMemory(LARGE), "v1", metadata={"kind": "models"}) == info
        assert other.control.sent_bytes == len(LARGE) - 2 * PART_BYTES
    assert (info.size, info.metadata["kind"]) == (len(LARGE), "models")
    assert store.contents(url) == {"a b+c": LARGE}
    assert store.unfinished(url) == []


@pytest.mark.slow(cases=["gs"])
def test_an_upload_is_found_where_encryption_hides_the_md5s(store: Store, bucket: Bucket) -> None:
    def encrypted(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        reply = answer()
        reply.headers["etag"] = f'"{"0" * 32}"'
        return replace(reply, body=re.sub(rb"<ETag>[^<]+", b"<ETag>" + b"0" * 32, reply.body))

    store.gate.rule = encrypted
    first, same, other = (MultipartUpload(bucket, "a", InMemory(LARGE), version) for version in ("v1", "v1", "v2"))
    first.begin()
    first.send(2)
    same.find()
    other.find()
    assert (same.missing_parts(), other.missing_parts()) == ([1], [1, 2])


@pytest.mark.slow(cases=["gs"])
def test_parts_of_another_version_are_not_reused_and_are_cleaned_up(store: Store, url: str, bucket: Bucket) -> None:
    old = MultipartUpload(bucket, "a", InMemory(LARGE), "v1")
    old.begin()
    old.send(2)
    upload(bucket, "a", InMemory(OTHER), "v2")
    assert store.contents(url) == {"a": OTHER}
    assert store.unfinished(url) == []


def test_a_shared_upload_does_not_replace_an_object_written_meanwhile(store: Store, url: str, bucket: Bucket) -> None:
    one, two = (MultipartUpload(bucket, "a", InMemory(LARGE), "v1") for _ in range(2))
    one.begin()
    one.send(1)
    assert (two.find(), two.missing_parts()) == (True, [2])
    two.send(2)
    two.refresh_parts()
    store.write(f"{url}/a", b"somebody else's")
    with pytest.raises(ObjectConflictError):
        two.complete(None)
    assert store.contents(url) == {"a": b"somebody else's"}


def test_a_copy_keeps_bytes_and_metadata_at_any_size(
    store: Store, url: str, bucket: Bucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3, "COPY_BYTES_MAX", PART_BYTES)
    contents = {"a +ä": b"small", "b": LARGE}
    for key, content in contents.items():
        source = upload(bucket, key, InMemory(content), "v1", metadata={"kind": "models"})
        assert copy(bucket, source, f"old/{key}").metadata["kind"] == "models"
    with pytest.raises(ObjectConflictError):
        copy(bucket, source, "old/a +ä")
    assert store.contents(f"{url}/old") == contents


def test_writes_whose_responses_are_lost_succeed_once(store: Store, url: str, bucket: Bucket) -> None:
    store.gate.fail(1, unanswered)
    assert bucket.put("small", b"small").size == 5
    store.gate.fail(1, unanswered, is_completion)
    assert upload(bucket, "large", InMemory(LARGE), "v1").size == len(LARGE)
    assert store.contents(url) == {"small": b"small", "large": LARGE}


@pytest.mark.main
def test_a_part_corrupted_in_transit_is_resent(store: Store, url: str, bucket: Bucket) -> None:
    def damaged(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        asked.body = b"!" + asked.body[1:]
        return answer()

    store.gate.fail(1, damaged, is_part)
    upload(bucket, "a", InMemory(LARGE), "v1")
    assert bucket.control.retries == 1
    assert store.contents(url) == {"a": LARGE}


def test_an_equal_size_does_not_make_an_object_the_same(store: Store, url: str, bucket: Bucket) -> None:
    upload(bucket, "large", InMemory(LARGE), "v1")
    store.write(f"{url}/small", b"one")
    large, small = bucket.objects("")
    assert [is_same(bucket, small, InMemory(content), "v2") for content in (b"one", b"two")] == [True, False]
    assert [is_same(bucket, large, InMemory(content), "v2") for content in (LARGE, OTHER)] == [
        store.scheme != "gs",
        False,
    ]
    assert is_same(bucket, large, InMemory(LARGE), "v1")


def test_a_throttling_store_is_retried_until_the_timeout(store: Store, url: str) -> None:
    with store.open(url) as bucket:
        for reply in (
            error(503, "SlowDown"),
            error(429, "TooManyRequests", retry_after="1"),
            error(200, "InternalError"),
        ):
            store.gate.fail(1, reply)
        bucket.put("a", b"a")
        assert (bucket.control.retries, store.contents(url)) == (3, {"a": b"a"})
        store.gate.down, bucket.control.patience_seconds = True, 0.2
        with pytest.raises(BucketUnavailableError):
            bucket.stat("a")


def test_a_missing_bucket_is_reported(store: Store) -> None:
    store.gate.reset()
    with (
        store.open(f"{store.scheme}://nothing") as bucket,
        pytest.raises(BucketUnusableError, match="//nothing cannot be used"),
    ):
        list(bucket.objects(""))


def test_every_byte_is_rate_limited_and_an_upload_can_be_aborted(store: Store, url: str) -> None:
    allowed: list[int] = []

    def pace(wanted: int) -> int:
        allowed.append(min(wanted, 1000))
        if sum(allowed) > 30_000:
            threading.Thread(target=control.abort).start()
            control.stopped.wait()
        return allowed[-1]

    with store.open(url, control := RequestControl(pace)) as bucket:
        bucket.put("a", bytes(20_500))
        assert sum(allowed) == 20_500
        with pytest.raises(RequestAbortedError):
            upload(bucket, "b", InMemory(LARGE), "v1")
    assert list(store.contents(url)) == ["a"]


@dataclass(frozen=True)
class Huge:
    size: int

    def read_into(self, view: memoryview, offset: int) -> int:
        raise AssertionError

    def check(self) -> None:
        raise AssertionError


def test_objects_beyond_the_limits_are_rejected_before_anything_is_sent(store: Store, url: str, bucket: Bucket) -> None:
    with pytest.raises(BucketError, match="limit of 5 TiB"):
        upload(bucket, "a", Huge((5 << 40) + 1), "v1")
    with pytest.raises(BucketError, match="more than 1024 bytes"):
        bucket.put("ä" * 513, b"")
    with pytest.raises(BucketError, match="not UTF-8"):
        bucket.put("a\udcff", b"")
    name = url.partition("://")[2]  # the proxy may record an aborted request of an earlier test late
    assert [asked for asked in store.gate.seen if name in asked.key.split("/")] == []


@pytest.mark.parametrize("size", [(16 << 20) + 1, 5 * 10**9 + 1, 9_990 * PART_BYTES, 9_990 * PART_BYTES + 1, 5 << 40])
def test_parts_keep_the_limits_of_s3_and_cover_everything(size: int) -> None:
    parts = uploads.ranges(size)
    assert len(parts) <= 9_990
    assert all(5 << 20 <= count <= 5 * 10**9 for _, count in parts[:-1])
    assert [first for first, _ in parts] + [size] == [0] + [first + count for first, count in parts]


@pytest.mark.parametrize("status", [203, 204])
def test_a_success_without_the_content_is_no_download(store: Store, bucket: Bucket, status: int) -> None:
    info = bucket.put("a", b"content")
    store.gate.fail(1, Reply(status))
    with pytest.raises(BucketError, match="cannot be read"):
        bucket.read(info, bytes)


@pytest.mark.main(cases=["s3"])
def test_a_bad_key_is_told_from_a_missing_right_also_for_a_head(store: Store, bucket: Bucket) -> None:
    answers = {"s3": (400, "ExpiredToken"), "gs": (403, "SignatureDoesNotMatch"), "az": (403, "AuthenticationFailed")}
    status, code = answers[store.scheme]
    in_header = {"x_ms_error_code": code} if store.scheme == "az" else {}
    store.gate.rule = lambda *_: error(status, code, **in_header)
    with pytest.raises(BucketCredentialsError, match=f"are wrong or have expired: {status} {code}") as failure:
        bucket.stat("a")
    assert failure.value.code == "bucket_credentials"
    store.gate.rule = lambda *_: error(403, "AccessDenied")
    with pytest.raises(BucketDeniedError, match="403 AccessDenied"):
        bucket.stat("a")


def test_a_request_without_an_answer_can_be_aborted(store: Store, bucket: Bucket) -> None:
    released = threading.Event()

    def silent(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        bucket.control.abort()
        released.wait(60)
        return answer()

    store.gate.fail(1, silent)
    began = time.monotonic()
    with pytest.raises(RequestAbortedError):
        bucket.stat("a")
    released.set()
    assert time.monotonic() - began < timeouts.LINK_SECONDS_MAX


@pytest.mark.main(cases=["s3"])
def test_archived_objects_are_marked(store: Store, url: str, bucket: Bucket) -> None:
    cold = {"s3": "DEEP_ARCHIVE", "gs": "ARCHIVE", "az": "Archive"}[store.scheme]
    bucket.put("hot", b"a")
    with open_bucket(replace(read_location(url), storage_class=cold), env=store.env) as archive:
        archive.put("cold", b"a")
    if store.scheme == "az":  # Azurite ignores the tier of a write
        store.sdk.get_blob_client(bucket.location.bucket, "cold").set_standard_blob_tier(cold)
    expected = {"cold": store.scheme != "gs", "hot": False}
    assert {info.key: info.archived for info in bucket.objects("")} == expected
    assert {key: described(bucket, key).archived for key in expected} == expected
