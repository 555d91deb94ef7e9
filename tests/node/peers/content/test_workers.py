"""The thread pool for transfers."""

import threading
import weakref
from unittest.mock import patch

import pytest

from node.peers.content.workers import Workers

GENEROUS_SECONDS = 60.0


def test_threads_are_started_on_demand_up_to_the_limit() -> None:
    go, entered, used = threading.Event(), threading.Semaphore(0), set[int]()

    def perform(_: int) -> None:
        used.add(threading.get_ident())
        entered.release()
        assert go.wait(GENEROUS_SECONDS)

    workers = Workers("test", 3, perform)
    for task in range(7):
        assert workers.add(task)
    for _ in range(3):
        assert entered.acquire(timeout=GENEROUS_SECONDS)
    assert len(used) == 3
    go.set()
    workers.close()
    assert workers.wait(GENEROUS_SECONDS)
    assert len(used) == 3


def test_an_idle_thread_does_not_keep_its_last_task() -> None:
    freed = threading.Event()
    task = memoryview(bytearray(1))
    weakref.finalize(task, freed.set)
    workers = Workers[memoryview]("test", 1, lambda _: None)
    workers.add(task)
    del task
    assert freed.wait(GENEROUS_SECONDS)
    workers.close()


def test_tasks_queued_before_close_run_and_later_ones_do_not() -> None:
    go, done = threading.Event(), list[int]()

    def perform(task: int) -> None:
        assert go.wait(GENEROUS_SECONDS)
        done.append(task)

    workers = Workers("test", 1, perform)
    assert all(workers.add(task) for task in range(5))
    workers.close()
    assert not workers.add(5)
    assert not workers.wait(0)
    go.set()
    assert workers.wait(GENEROUS_SECONDS)
    assert done == [0, 1, 2, 3, 4]


def test_a_thread_that_cannot_start_takes_no_slot() -> None:
    performed: list[int] = []
    workers = Workers("test", 1, performed.append)
    with patch.object(threading.Thread, "start", side_effect=RuntimeError), pytest.raises(RuntimeError):
        workers.add(1)
    workers.close()
    assert workers.wait(0)
    assert performed == []
