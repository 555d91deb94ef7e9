"""Looks up objects in a bucket's listing, whatever its order. SeaweedFS and rclone do not list in byte order."""

from collections import OrderedDict
from collections.abc import Iterator

from node.objectstore.values import BucketDeniedError, Info

AHEAD_MAX = 100  # objects read per lookup, so that a few files do not cause the listing of millions
KEPT_MAX = 50_000  # objects that were read and not yet looked up: 25 MB


class Listing:
    """Reads a listing as far as the lookups need it. Each key may be looked up once, by one thread at a time."""

    def __init__(self, objects: Iterator[Info]) -> None:
        self._objects = objects
        self._kept: OrderedDict[str, Info] = OrderedDict()
        self._has_ended = self._is_denied = False
        self._forgotten = ""  # the greatest key that was dropped for lack of space

    def take(self, key: str) -> tuple[Info | None, bool]:
        """Return the object, and whether the listing is conclusive. If it is not, the caller must ask the store."""
        for _ in range(AHEAD_MAX):
            if key in self._kept or self._has_ended or self._is_denied or not self._make_space(key):
                break
            self._read_one()
        info = self._kept.pop(key, None)
        return info, info is not None or (self._has_ended and key > self._forgotten)

    def _make_space(self, key: str) -> bool:
        """If the memory is full, forget the oldest object unless it is still needed. Lookups are in ascending order."""
        if len(self._kept) >= KEPT_MAX and next(iter(self._kept)) < key:
            self._forgotten = max(self._forgotten, self._kept.popitem(last=False)[0])
        return len(self._kept) < KEPT_MAX

    def _read_one(self) -> None:
        try:
            info = next(self._objects)
            self._kept[info.key] = info
        except StopIteration:
            self._has_ended = True
        except BucketDeniedError:  # write-only credentials cannot list
            self._is_denied = True
