"""A copy of botocore's first request for an object must behave like a request of its client."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

import pytest
from botocore.client import BaseClient

from node.objectstore.bucket import Bucket
from node.objectstore.locations import read_location
from node.objectstore.opening import open_bucket
from node.objectstore.values import BucketError, Info
from tests.support.calls import counted
from tests.support.servers.buckets import CLOSED
from tests.support.servers.gates import KEY, SECRET, Asked, Gate, Reply, error

pytestmark = pytest.mark.system
KEYS = ["a", "dir/a b+c%20?d#e&f=g~", "/leading//double/../dots/.", "größe/模型"]
PER_REQUEST = ("authorization", "x-amz-date", "x-goog-date", "amz-sdk-invocation-id", "amz-sdk-request", "user-agent")


@pytest.fixture
def gate() -> Iterator[Gate]:
    """A store that checks signatures, accepts every write, and has one byte under every key."""

    def answer(asked: Asked, _: object) -> Reply:
        found = Reply(200, {"etag": '"tag"', "content-length": "1"}, b"x" * (asked.method == "GET"))
        return made._refusal(asked) or found

    with closing(Gate(0, "s3")) as made:
        made.rule = answer
        yield made


def opened(gate: Gate, scheme: str = "s3") -> Bucket:
    gate.scheme = scheme
    keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "GOOGLE_CLOUD_PROJECT": "payer"}
    keys |= {"GS_ACCESS_KEY_ID": KEY, "GS_SECRET_ACCESS_KEY": SECRET}
    location = replace(read_location(f"{scheme}://bucket", endpoint=gate.url), requester_pays=True)
    return open_bucket(location, env=CLOSED | keys)


def use(bucket: Bucket, key: str, **metadata: str) -> None:
    bucket.put(key, key.encode(), metadata=metadata)
    bucket.stat(key)
    bucket.read(Info(key, 1, "tag", 0, ""), len)
    bucket.delete(key)


def essentials(asked: Asked) -> object:
    headers = {name: value for name, value in asked.headers.items() if name not in PER_REQUEST}
    return asked.method, asked.target, headers, asked.headers["authorization"].partition(",")[0]


@pytest.mark.parametrize("scheme", ["s3", "gs"])
def test_copies_equal_the_requests_of_the_client(gate: Gate, scheme: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for key in KEYS:
        with opened(gate, scheme) as bucket:
            use(bucket, key)
    of_client = list(map(essentials, gate.seen))
    with opened(gate, scheme) as bucket:
        use(bucket, "first/k y", only="here")
        gate.seen.clear()
        calls = counted(monkeypatch, BaseClient, "_make_api_call")
        for key in KEYS:
            use(bucket, key)
    assert list(map(essentials, gate.seen)) == of_client
    assert calls == []


def test_copies_follow_a_bucket_to_another_region(gate: Gate) -> None:
    moved = error(400, "AuthorizationHeaderMalformed", x_amz_bucket_region="eu-north-1")
    with opened(gate) as bucket:
        bucket.put("a", b"a")
        gate.fail(9, moved, lambda asked: "/us-east-1/" in asked.headers["authorization"])
        bucket.put("b", b"b")
        gate.seen.clear()
        bucket.put("c", b"c")
    assert ["/eu-north-1/" in asked.headers["authorization"] for asked in gate.seen] == [True]


def test_a_copy_is_signed_with_the_stores_time(gate: Gate) -> None:
    with opened(gate) as bucket:
        bucket.put("a", b"a")
        gate.clock_seconds = 7200
        bucket.put("b", b"b")
        assert bucket.control.retries == 1


def test_an_error_with_the_status_200_is_no_success(gate: Gate) -> None:
    with opened(gate) as bucket:
        bucket.put("a", b"a")
        gate.fail(1, error(200, "InternalError"))
        bucket.put("b", b"b")
        assert bucket.control.retries == 1
        gate.fail(9, Reply(200, {}, b"<html><p>Please log in"))
        with pytest.raises(BucketError, match="does not respond like an object store"):
            bucket.put("c", b"c")
