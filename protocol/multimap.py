"""Maps keys to several values. `Multimap` is compact when nearly every key has one, as in a burst of artifacts."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence


def grouped[Item, Key: Hashable](items: Iterable[Item], key: Callable[[Item], Key]) -> dict[Key, list[Item]]:
    """Return the items with each key. Both the keys and the items stay in their order."""
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def first_position[Item](items: Sequence[Item], is_meant: Callable[[Item], object]) -> int:
    """Return the position of the first item that passes a test, or the number of items if none does."""
    return next((at for at, item in enumerate(items) if is_meant(item)), len(items))


class Multimap[Key: Hashable, Value: Hashable]:
    """Maps a key to distinct values in insertion order. A single value needs no inner dictionary."""

    def __init__(self) -> None:
        self._one: dict[Key, Value] = {}
        self._several: dict[Key, dict[Value, None]] = {}

    def __contains__(self, key: Key) -> bool:
        return key in self._one or key in self._several

    def __iter__(self) -> Iterator[Key]:
        yield from self._one
        yield from self._several

    def get(self, key: Key) -> tuple[Value, ...]:
        return (self._one[key],) if key in self._one else tuple(self._several.get(key, ()))

    def add(self, key: Key, value: Value) -> None:
        if key in self._several:
            self._several[key][value] = None
        elif self._one.setdefault(key, value) != value:
            self._several[key] = {self._one.pop(key): None, value: None}

    def discard(self, key: Key, value: Value) -> None:
        if key in self._several:
            self._several[key].pop(value, None)
            if not self._several[key]:
                del self._several[key]
        elif key in self._one and self._one[key] == value:
            del self._one[key]
