"""A bounded thread pool that starts threads on demand and keeps them."""

import threading
from collections import deque
from collections.abc import Callable

from node.base.host.daemon_calls import start_thread


class Workers[Task]:
    """Runs tasks in FIFO order, several at a time. `perform` must not raise.

    The threads are daemons, so that a hung DNS lookup does not delay the process's exit.
    """

    def __init__(self, name: str, threads_max: int, perform: Callable[[Task], None]) -> None:
        self._name = name
        self._threads_max = threads_max
        self._perform = perform
        self._changed = threading.Condition()
        self._queue: deque[Task] = deque()  # the caller bounds it
        self._threads = 0
        self._idle = 0
        self._closed = False

    def add(self, task: Task) -> bool:
        """Queue a task and return at once. Return False if the pool is closed."""
        with self._changed:
            if self._closed:
                return False
            if self._idle <= len(self._queue) and self._threads < self._threads_max:
                start_thread(self._name, self._work)  # raises at the host's limit
                self._threads += 1
            self._queue.append(task)
            self._changed.notify()
            return True

    def close(self) -> None:
        """Reject new tasks. Queued tasks still run."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def wait(self, deadline_seconds: float) -> bool:
        """After `close`, wait for all tasks and threads to end. Return whether they did in time."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._threads, max(0.0, deadline_seconds))

    def _work(self) -> None:
        try:
            while (task := self._next()) is not None:
                self._perform(task)
                del task  # an idle thread would keep it, with its buffers
        finally:
            with self._changed:
                self._threads -= 1
                self._changed.notify_all()

    def _next(self) -> Task | None:
        with self._changed:
            self._idle += 1
            try:
                self._changed.wait_for(lambda: self._queue or self._closed)
                return self._queue.popleft() if self._queue else None
            finally:
                self._idle -= 1
