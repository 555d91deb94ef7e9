"""Decides whether faults destroyed the remote copies of content faster than any repair could replace them."""

from collections.abc import Collection, Iterable
from itertools import pairwise
from typing import NamedTuple

from protocol.values import Digest
from simulations.engine.disks import StoreDisk

REPAIR_MS = 120_000  # a minute until a missing holder stops counting, and as long again for the new copy


class DestroyedCopy(NamedTuple):
    at_ms: int
    store: StoreDisk
    left: frozenset[StoreDisk]  # the holders after the fault


class DestroyedCopies:
    def __init__(self) -> None:
        self._faults: dict[Digest, list[DestroyedCopy]] = {}

    def add(self, digest: Digest, store: StoreDisk, stores: Iterable[StoreDisk], now_ms: int) -> None:
        left = frozenset(other for other in stores if other is not store and other.holds(digest))
        self._faults.setdefault(digest, []).append(DestroyedCopy(now_ms, store, left))

    def outran_repair(self, digest: Digest, copies: int, remote: Collection[StoreDisk]) -> bool:
        """Whether one burst of faults destroyed `copies` copies in the `remote` stores, and none has existed since."""
        faults = [fault for fault in self._faults.get(digest, ()) if fault.store in remote]
        if not faults or not faults[-1].left.isdisjoint(remote):
            return False
        later_ms = faults[-1].at_ms
        if any(store.held_since.get(digest, -1) > later_ms for store in remote):
            return False
        burst: set[StoreDisk] = set()
        for fault in reversed(faults):
            # A copy that survived this fault, and that no later one destroyed, was deleted by a node.
            if later_ms - fault.at_ms > REPAIR_MS or not fault.left.intersection(remote) <= burst:
                break
            burst.add(fault.store)
            later_ms = fault.at_ms
        return len(burst) >= copies

    def after_last_pause(self, digest: Digest) -> set[StoreDisk]:
        """Return the holders that faults destroyed after the last pause that was long enough for a repair, if any."""
        stores: set[StoreDisk] = set()
        for later, earlier in pairwise(reversed(self._faults.get(digest, []))):
            stores.add(later.store)
            if later.at_ms - earlier.at_ms > REPAIR_MS:
                return stores
        return set()
