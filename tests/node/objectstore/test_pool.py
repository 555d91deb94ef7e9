"""The pool runs the large requests of all files within one limit."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from node.objectstore import pool
from node.objectstore.pool import SMALL_BYTES_MAX, RequestPool
from protocol.links.concurrency import REQUESTS_MAX
from storage import thread_priority
from storage.thread_priority import NICE


class Requests:
    """Requests that run until they are released."""

    def __init__(self):
        self.started = []
        self.running = self.most_running = 0
        self._changed = threading.Condition()
        self._releases = threading.Semaphore(0)

    def __call__(self, item):
        with self._changed:
            self.started.append(item)
            self.running += 1
            self.most_running = max(self.most_running, self.running)
            self._changed.notify_all()
        assert self._releases.acquire(timeout=30)
        with self._changed:
            self.running -= 1

    def await_started(self, count):
        with self._changed:
            assert self._changed.wait_for(lambda: len(self.started) >= count, 30)

    def release(self, count):
        self._releases.release(count)


def await_batches(lane, count):
    while len(lane._turns) < count:
        time.sleep(0.001)


def test_all_files_share_one_limit():
    lane, requests = RequestPool(3).uploads, Requests()
    with ThreadPoolExecutor() as callers:
        files = [callers.submit(lane.run, requests, range(10)) for _ in range(4)]
        await_batches(lane, 4)
        requests.await_started(3)
        requests.release(40)
        [file.result() for file in files]
    assert (len(requests.started), requests.most_running) == (40, 3)


def test_a_later_file_takes_turns_with_an_earlier_one():
    lane, requests = RequestPool(1).uploads, Requests()
    with ThreadPoolExecutor() as callers:
        callers.submit(lane.run, requests, "abcd")
        requests.await_started(1)
        callers.submit(lane.run, requests, "XY")
        await_batches(lane, 2)
        requests.release(6)
    assert "".join(requests.started) == "abXcYd"


def test_small_requests_and_downloads_do_not_wait_for_large_uploads():
    lanes, requests = RequestPool(1), Requests()
    with ThreadPoolExecutor() as callers:
        callers.submit(lanes.uploads.run, requests, "ab")
        requests.await_started(1)
        assert lanes.uploads.call(lambda: "lease", SMALL_BYTES_MAX) == "lease"
        assert lanes.downloads.call(lambda: "part", SMALL_BYTES_MAX + 1) == "part"
        requests.release(2)


def test_a_pack_does_not_wait_for_large_parts():
    lane, requests = RequestPool().uploads, Requests()
    with ThreadPoolExecutor() as callers:
        callers.submit(lane.run, requests, range(10))
        requests.await_started(lane.limit)
        assert [lane.call(lambda: "pack", 8 << 20) for _ in range(3)] == ["pack"] * 3
        requests.release(10)


def test_an_error_starts_no_further_request_and_is_raised_after_the_running_ones():
    lane, requests = RequestPool(2).uploads, Requests()

    def request(item):
        if item == "b":
            requests.await_started(1)
            raise OSError("the disk has failed")
        requests(item)

    with ThreadPoolExecutor() as callers:
        file = callers.submit(lane.run, request, "abcd")
        requests.await_started(1)
        while lane._turns:
            time.sleep(0.001)
        assert not file.done()  # its caller would close the file that the running request reads
        requests.release(1)
        with pytest.raises(OSError, match="the disk has failed"):
            file.result()
    assert requests.started == ["a"]


def test_the_lane_grows_during_its_first_requests_and_shrinks_when_throttled(monkeypatch):
    now = 100.0
    monkeypatch.setattr(pool, "time", type("Clock", (), {"monotonic": staticmethod(lambda: now)}))
    lanes, requests = RequestPool(), Requests()
    with ThreadPoolExecutor() as callers:
        callers.submit(lanes.uploads.run, requests, range(200))
        for running in (4, 8, 16, 32):
            requests.await_started(running)
            now += 0.25
            lanes.uploads.count(running * 3_000_000 // 4)
        requests.await_started(REQUESTS_MAX)
        assert lanes.uploads.bytes_per_second == 45_000_000
        lanes.throttled()
        assert (lanes.uploads.limit, lanes.downloads.limit) == (32, 4)
        requests.release(200)
    assert requests.most_running == REQUESTS_MAX


def test_a_host_without_spare_threads_slows_a_file_or_fails_it(monkeypatch):
    lane, done, start_thread = RequestPool().uploads, [], pool.start_thread
    spare = [1]

    def start_if_spare(*arguments):
        if not spare:
            raise RuntimeError("can't start new thread")
        spare.pop()
        return start_thread(*arguments)

    monkeypatch.setattr(pool, "start_thread", start_if_spare)
    lane.run(done.append, range(10))
    assert done == list(range(10))
    while lane._threads:
        time.sleep(0.001)
    with pytest.raises(RuntimeError):
        lane.run(done.append, range(10))


def test_requests_yield_to_programs_and_their_caller_keeps_its_priority(monkeypatch):
    monkeypatch.setattr(thread_priority, "_is_urgent", threading.Event())
    before = os.getpriority(os.PRIO_PROCESS, 0)
    inside = RequestPool().uploads.call(lambda: os.getpriority(os.PRIO_PROCESS, 0), SMALL_BYTES_MAX + 1)
    assert inside == (NICE if 0 <= before < NICE else before)
    assert os.getpriority(os.PRIO_PROCESS, 0) == before
    thread_priority.stop_yielding()
    assert RequestPool().uploads.call(lambda: os.getpriority(os.PRIO_PROCESS, 0), SMALL_BYTES_MAX + 1) == before
