"""Requests that get no answer, a slow one, or a gateway's error."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from node.objectstore import timeouts
from node.objectstore.bucket import Bucket
from node.objectstore.copies import copy
from node.objectstore.locations import read_location
from node.objectstore.timeouts import Attempt, Delays
from node.objectstore.uploads import WHOLE_BYTES_MAX, upload
from node.objectstore.values import (
    ANYTHING,
    BucketError,
    BucketUnavailableError,
    InMemory,
    ObjectConflictError,
    RequestControl,
)
from tests.support.servers.buckets import Store, s3_store
from tests.support.servers.gates import Asked, Reply, error

pytestmark = pytest.mark.system

LARGE = bytes(WHOLE_BYTES_MAX + 1)


class Silence:
    """A rule that withholds requests until `end`, and lets the store apply them then."""

    def __init__(self) -> None:
        self._ended = threading.Event()
        self.applied = threading.Event()

    def __call__(self, asked: Asked, store: Callable[[], Reply]) -> Reply:
        self._ended.wait(60)
        reply = store()
        self.applied.set()
        return reply

    def end(self) -> None:
        self._ended.set()


@pytest.fixture(scope="module")
def store() -> Iterator[Store]:
    with s3_store() as started:
        yield started


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "SILENT_SECONDS", 0.1)


@pytest.fixture
def bucket(store: Store) -> Iterator[Bucket]:
    """A bucket without a retry period."""
    store.gate.reset()
    with store.open(store.new_bucket(), RequestControl(patience_seconds=0)) as opened:
        yield opened


@pytest.fixture
def silence() -> Iterator[Silence]:
    rule = Silence()
    yield rule
    rule.end()


def delayed(seconds: float) -> Callable[[Asked, Callable[[], Reply]], Reply]:
    def rule(asked: Asked, store: Callable[[], Reply]) -> Reply:
        time.sleep(seconds)
        return store()

    return rule


def content_of(bucket: Bucket, key: str) -> bytes | None:
    found = bucket.get(key)
    return found and found[1]


def test_a_silent_write_is_repeated_and_its_late_attempt_changes_nothing(
    store: Store, bucket: Bucket, silence: Silence
) -> None:
    first = bucket.put("lease", b"beat 1")
    store.gate.fail(1, silence)
    second = bucket.put("lease", b"beat 2", first)
    bucket.put("lease", b"finished", second)
    assert not silence.applied.is_set()
    silence.end()
    assert silence.applied.wait(60)
    assert content_of(bucket, "lease") == b"finished"


@pytest.mark.parametrize("keeps_metadata", [True, False])
def test_a_write_that_its_silent_attempt_has_applied_is_no_conflict(
    store: Store, bucket: Bucket, silence: Silence, keeps_metadata: bool
) -> None:
    def applied_in_silence(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        if not keeps_metadata:
            asked.headers = {name: value for name, value in asked.headers.items() if "-meta-" not in name}
        reply = store.gate._passed_on(asked, asked.headers)
        return silence(asked, lambda: reply)

    first = bucket.put("lease", b"beat 1")
    store.gate.fail(1, applied_in_silence)
    second = bucket.put("lease", b"beat 2", first)
    bucket.put("lease", b"beat 3", second)
    with pytest.raises(ObjectConflictError):
        bucket.put("lease", b"another writer", second)


def test_a_request_that_could_undo_a_later_write_is_not_abandoned_early(store: Store, bucket: Bucket) -> None:
    first = bucket.put("a", b"1")
    bucket.enforces_conditions = False
    store.gate.seen.clear()
    store.gate.fail(3, delayed(0.5), lambda asked: asked.method in ("PUT", "DELETE"))
    bucket.put("a", b"2", first)
    bucket.put("a", b"3", ANYTHING)
    bucket.delete("a")
    assert [asked.method for asked in store.gate.seen if asked.method != "HEAD"] == ["PUT", "PUT", "DELETE"]


def test_a_slow_store_succeeds_and_its_next_request_is_not_repeated(store: Store, bucket: Bucket) -> None:
    store.gate.rule = delayed(0.55)  # more than the first two timeouts
    assert bucket.stat("a") is None
    retries = bucket.control.retries
    assert list(bucket.objects("")) == []
    assert bucket.control.retries == retries > 0


def test_a_store_that_stays_silent_is_unavailable(
    store: Store, bucket: Bucket, silence: Silence, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "GROWTH", 1)
    store.gate.rule = silence
    with pytest.raises(BucketUnavailableError, match=r"timed out \(tried 3 times\)"):
        bucket.stat("a")


def test_no_idle_connection_is_used_after_a_silence(store: Store, bucket: Bucket, silence: Silence) -> None:
    handlers: list[threading.Thread] = []  # the gate has one for each connection
    together = threading.Barrier(3, timeout=60)

    def opened(asked: Asked, answer: Callable[[], Reply]) -> Reply:
        handlers.append(threading.current_thread())
        together.wait()
        return answer()

    def use_three_connections() -> None:
        store.gate.fail(3, opened)
        with ThreadPoolExecutor(3) as callers:
            list(callers.map(bucket.delete, "abc"))

    use_three_connections()
    store.gate.fail(1, silence)
    assert bucket.stat("a") is None
    use_three_connections()
    assert len(set(handlers)) == 6


def test_a_completion_gets_time_for_its_size(store: Store, bucket: Bucket, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_completion(asked: Asked) -> bool:
        return asked.method == "POST" and "uploadId" in asked.query

    monkeypatch.setattr(timeouts, "WORK_BYTES_PER_SECOND", 1e6)
    store.gate.fail(1, delayed(0.5), is_completion)
    upload(bucket, "a", InMemory(LARGE), "v1")
    assert sum(map(is_completion, store.gate.seen)) == 1


@pytest.fixture
def link() -> Iterator[tuple[socket.socket, socket.socket]]:
    """A connection whose receiver has almost no buffer, so that the data waits in the sender's queue."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        with socket.create_connection(server.getsockname(), 0.02) as sender, server.accept()[0] as receiver:
            yield sender, receiver


def test_the_wait_for_an_answer_begins_when_a_slow_link_has_sent_the_request(
    link: tuple[socket.socket, socket.socket], monkeypatch: pytest.MonkeyPatch
) -> None:
    sender, receiver = link
    sizes: list[int] = []

    def read_slowly() -> None:
        while sum(sizes) < 100_000:
            sizes.append(len(receiver.recv(4096)))
            time.sleep(0.03)

    monkeypatch.setattr(timeouts, "SILENT_SECONDS", 0.5)
    reader = threading.Thread(target=read_slowly, daemon=True)
    reader.start()
    attempt = Attempt(Delays(), "PUT", 0, 0, False)
    attempt.send(sender, bytes(100_000))
    attempt.drain(sender)
    assert sum(sizes) > 80_000
    reader.join()


@pytest.mark.parametrize("size", [100_000, 50_000_000])
def test_a_link_that_stops_times_out(link: tuple[socket.socket, socket.socket], size: int) -> None:
    def send_all() -> None:
        attempt.send(link[0], bytes(size))
        attempt.drain(link[0])

    attempt = Attempt(Delays(), "PUT", 0, 0, False)
    with pytest.raises(TimeoutError):
        send_all()


@pytest.mark.parametrize("status", [509, 520, 522, 524, 530, 599])
def test_a_gateways_error_is_repeated(store: Store, bucket: Bucket, status: int) -> None:
    bucket.control.patience_seconds = 60
    store.gate.fail(1, Reply(status, {"content-type": "text/html"}, b"<html>error</html>"))
    bucket.put("a", b"a")
    assert content_of(bucket, "a") == b"a"


@pytest.mark.parametrize("status", [501, 505, 507, 511])
def test_a_permanent_error_is_no_outage(store: Store, bucket: Bucket, status: int) -> None:
    store.gate.rule = lambda *_: Reply(status)
    with pytest.raises(BucketError) as failure:
        list(bucket.objects(""))
    assert failure.value.status == status


def test_an_error_after_the_status_200_is_repeated(store: Store, bucket: Bucket) -> None:
    failed = error(200, "ServiceUnavailable")
    bucket.control.patience_seconds = 60
    store.gate.fail(1, replace(failed, body=b"  " + failed.body), lambda asked: "x-amz-copy-source" in asked.headers)
    store.gate.fail(1, failed, lambda asked: asked.method == "POST" and "uploadId" in asked.query)
    assert copy(bucket, upload(bucket, "a", InMemory(LARGE), "v1"), "b").size == len(LARGE)


@pytest.mark.parametrize("name", ["saves--usw2-az1--x-s3", "point--usw2-az1--xa-s3"])
def test_a_directory_bucket_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match="S3 Express One Zone"):
        read_location(f"s3://{name}/runs")
    assert read_location(f"s3://{name}-old/{name}").prefix == name
