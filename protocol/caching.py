"""A cache that is bounded by the estimated size of its content, for answers whose sizes differ widely."""

from collections.abc import Callable


class BoundedCache[Key, Answer]:
    """An approximate LRU cache with two generations. When the young one is full, the old one is discarded.

    `bytes_of` estimates an entry's size from its answer. Threads may share the cache, because a race can only lose an
    entry or miscount one generation.
    """

    def __init__(self, bytes_max: int, bytes_of: Callable[[Answer], int]) -> None:
        self._generation_bytes = bytes_max // 2
        self._bytes_of = bytes_of
        self._young: dict[Key, Answer] = {}
        self._young_bytes = 0
        self._old: dict[Key, Answer] = {}

    def get(self, key: Key) -> Answer | None:
        answer = self._young.get(key)
        if answer is None and (answer := self._old.get(key)) is not None:
            self.put(key, answer)
        return answer

    def put(self, key: Key, answer: Answer) -> None:
        self.drop(key)
        if self._young_bytes >= self._generation_bytes:
            self.age()
        self._young[key] = answer
        self._young_bytes += self._bytes_of(answer)

    def drop(self, key: Key) -> None:
        self._old.pop(key, None)
        answer = self._young.pop(key, None)
        if answer is not None:
            self._young_bytes -= self._bytes_of(answer)

    def age(self) -> None:
        """Begin a new generation, and discard the entries that the last one has not used."""
        self._old = self._young
        self._young = {}
        self._young_bytes = 0

    def clear(self) -> None:
        self._young = {}
        self._young_bytes = 0
        self._old = {}
