"""All parts of a save's file leave at once, and an interrupted upload still resumes."""

import random
import threading

import pytest

from node.backup.streams.targets import BucketTarget
from node.objectstore import uploads
from node.objectstore.values import BucketError, InMemory
from node.reader.backups.layout import part_key
from tests.support.servers.buckets import s3_store
from tests.support.servers.gates import error

pytestmark = pytest.mark.system

MIB = 1 << 20
KEY = f"run/{part_key(bytes(32))}"
CONTENT = random.Random(2).randbytes(25 * MIB)


@pytest.fixture(scope="module")
def served():
    with s3_store() as store:
        yield store


@pytest.fixture
def store(served):
    served.gate.reset()
    return served


def is_part(asked, *numbers):
    return "partNumber" in asked.query and len(asked.body) > 1000 and int(asked.query["partNumber"]) in numbers


def test_the_last_part_does_not_wait_and_its_upload_resumes_without_a_label(store):
    url, has_last = store.new_bucket(), threading.Event()

    def rule(asked, forward):
        if is_part(asked, 1):
            assert has_last.wait(60)
            return error(400, "Broken")
        reply = forward()
        if is_part(asked, 4):
            has_last.set()
        return reply

    store.gate.rule = rule
    with store.open(url) as bucket:
        with pytest.raises(BucketError, match="Broken"):
            BucketTarget(bucket).write(KEY, InMemory(CONTENT))
        store.gate.reset()
        BucketTarget(bucket).write(KEY, InMemory(CONTENT))
    assert store.gate.uploaded_bytes(url) == uploads.PART_BYTES
    assert (store.contents(url), store.unfinished(url)) == ({KEY: CONTENT}, [])


def test_a_part_of_one_plan_is_not_taken_for_the_last_part_of_another(store, monkeypatch):
    """Part 2 has 5 MiB in both plans, and different content."""
    monkeypatch.setattr(uploads, "PART_BYTES", 5 * MIB)
    monkeypatch.setattr(uploads, "WIDE_PART_BYTES", 20 * MIB)
    monkeypatch.setattr(uploads, "REQUESTS_MIN", 1)
    url = store.new_bucket()
    with store.open(url) as bucket:
        narrow = uploads.MultipartUpload(bucket, KEY, InMemory(CONTENT), "other metadata")
        narrow.begin()
        narrow.send(2)
        BucketTarget(bucket).write(KEY, InMemory(CONTENT))
    assert store.contents(url) == {KEY: CONTENT}


def test_a_store_that_asks_for_fewer_requests_gets_fewer(store):
    url = store.new_bucket()
    store.gate.fail(1, error(503, "SlowDown"), lambda asked: is_part(asked, 1))
    limits = []
    with store.open(url) as bucket:
        earlier = store.gate.rule

        def rule(asked, forward):
            limits.append(bucket.control.pool.uploads.limit)
            return earlier(asked, forward)

        store.gate.rule = rule
        BucketTarget(bucket).write(KEY, InMemory(CONTENT))
    assert (limits[0], min(limits)) == (4, 2)
