"""Lets readers wait for a short operation of another thread, during which they would see an inconsistent state."""

import threading
from collections.abc import Hashable, Iterator
from contextlib import contextmanager

WAIT_SECONDS_MAX = 60.0  # on a disk that hangs, the reader continues and fails


class UnderWay:
    """The keys of the operations that are running. Thread-safe. A thread must not wait for its own operation."""

    def __init__(self) -> None:
        self._keys: list[Hashable] = []
        self._ended = threading.Condition()

    @contextmanager
    def during(self, key: Hashable) -> Iterator[None]:
        with self._ended:
            self._keys.append(key)
        try:
            yield
        finally:
            with self._ended:
                self._keys.remove(key)
                self._ended.notify_all()

    def wait_for(self, key: Hashable) -> None:
        with self._ended:
            self._ended.wait_for(lambda: key not in self._keys, WAIT_SECONDS_MAX)
