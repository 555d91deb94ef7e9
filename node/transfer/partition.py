"""Who moves what. Every node goes through the same sorted list and reckons alike, so nothing has to be handed out.

Each file, and each part of a very large one, goes to the node that would be done with it first. That is even to within
one file, and holds only if all nodes have the same list. Where their lists have differed, because the source changes,
they go through it again `by_name`: by a hash of each name, which is less even and depends on no other name.
If they differ still, a file's owner may not have seen it: then each node also sweeps the shares of the others.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple

from node.objectstore.uploads import ranges
from node.objectstore.values import Info

SHARED_BYTES_MIN = 64 << 20  # below it, finding another node's upload takes longer than the parts do
FILE_BYTES = 256 << 10  # what a request is worth beside its bytes
TURN_ROUNDS = 8  # after which ties are broken otherwise, so that what dead nodes leave falls to all the others


class Entry(NamedTuple):
    """One file of the source."""

    name: str
    size: int
    info: Info | None = None  # the object: of a download its source, of an upload what the list shows at its key
    listed: bool = False  # of an upload: the destination was listed, so no `info` means that nothing is there
    problem: str = ""  # why it cannot be moved
    digest: str = ""  # of an artifact, with the name of its record and who holds it
    record: str = ""
    holders: tuple[str, ...] = ()


class Shares:
    """Of one pass. Ask it about every entry, in their order."""

    def __init__(self, team: Sequence[str], rates: Mapping[str, int], by_name: bool) -> None:
        self._team, self._by_name = sorted(team), by_name
        fastest = max((rates.get(node, 0) for node in team), default=0)
        unlimited = fastest * 2 or 1  # a node without a limit is taken to be faster than those that have one
        self._rates = [rates.get(node) or unlimited for node in self._team]
        self._loads = [(0.0, at, at) for at in range(len(team))]  # a heap of seconds, tie-break, node
        self._units = 0
        self._listing = blake2b(digest_size=12)

    @property
    def listing(self) -> str:
        return self._listing.hexdigest()

    def owners(self, entry: Entry) -> list[str]:
        """Of each part, or one for the whole. The first begins and ends the object."""
        if len(self._team) == 1:
            return self._team
        able = [at for at, node in enumerate(self._team) if node in entry.holders] if entry.holders else []
        able = [] if self._by_name else able  # so that copies which arrive meanwhile make no list differ
        name = entry.name.encode(errors="surrogateescape")
        self._listing.update(b"%b\0%d %a" % (name, entry.size, able))
        if self._by_name:
            return [self._team[int.from_bytes(blake2b(name, digest_size=8).digest()) % len(self._team)]]
        sizes = [size for _, size in ranges(entry.size)] if entry.size >= SHARED_BYTES_MIN else [entry.size]
        if entry.holders and not able:  # it has to be fetched first, which one node does
            sizes = [entry.size]
        return [self._team[self._next(size, able)] for size in sizes]

    def _next(self, size: int, able: list[int]) -> int:
        passed = []
        while able and self._loads[0][2] not in able:
            passed.append(heapq.heappop(self._loads))
        load, _, at = self._loads[0]
        self._units += 1
        turn = (at + self._units // (TURN_ROUNDS * len(self._team))) % len(self._team)
        heapq.heapreplace(self._loads, (load + (size + FILE_BYTES) / self._rates[at], turn, at))
        for each in passed:
            heapq.heappush(self._loads, each)
        return at
