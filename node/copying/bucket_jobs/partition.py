"""Assigns files to workers. Each worker computes the same partition from the same sorted listing.

Each file, or each part of a very large file, is assigned to the node that would finish it first. This is balanced to
within one file, but requires identical listings. If the source changes and the listings differ, the workers repeat the
pass with `by_name`, which assigns by a hash of each name and is less balanced. If the listings still differ, a file's
owner may have missed it, so each worker also checks and copies the files assigned to the others.

A central lister would balance better, but would be a single point of failure.
"""

import heapq
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple

from node.objectstore.uploads import ranges
from node.objectstore.values import Info

SHARED_BYTES_MIN = 64 << 20  # for smaller files, finding another node's upload takes longer than the parts
FILE_BYTES = 256 << 10  # the overhead of one request, as bytes
TURN_ROUNDS = 8  # rounds until the tie-break rotates, which spreads a dead node's work over all the others


class Entry(NamedTuple):
    name: str
    size: int
    info: Info | None = None  # the source object of a download, or the listed destination object of an upload
    listed: bool = False  # the upload's destination was listed, so no `info` means no object
    problem: str = ""  # why the file cannot be copied
    digest: str = ""  # only for artifacts, like `record` and `holders`
    record: str = ""
    holders: tuple[str, ...] = ()


class Partition:
    """Assigns the files of one listing to workers. Call `owners` for every entry, in listing order."""

    def __init__(self, team: Sequence[str], rates: Mapping[str, int], by_name: bool) -> None:
        self._team, self._by_name = sorted(team), by_name
        fastest = max((rates.get(node, 0) for node in team), default=0)
        unlimited = fastest * 2 or 1  # a node without a limit is assumed to be faster than those with one
        self._rates = [rates.get(node) or unlimited for node in self._team]
        self._loads = [(0.0, at, at) for at in range(len(team))]  # heap of (seconds, tie-break, node)
        self._units = 0
        self._listing = blake2b(digest_size=12)

    @property
    def listing(self) -> str:
        return self._listing.hexdigest()

    def owners(self, entry: Entry) -> list[str]:
        """Return the node that copies each part, or one for the whole file. The first node starts the copy."""
        if len(self._team) == 1:
            return self._team
        able = [at for at, node in enumerate(self._team) if node in entry.holders] if entry.holders else []
        able = [] if self._by_name else able  # so that newly arrived replicas do not change the listing hash
        name = entry.name.encode(errors="surrogateescape")
        self._listing.update(b"%b\0%d %a" % (name, entry.size, able))
        if self._by_name:
            return [self._team[int.from_bytes(blake2b(name, digest_size=8).digest()) % len(self._team)]]
        sizes = [size for _, size in ranges(entry.size)] if entry.size >= SHARED_BYTES_MIN else [entry.size]
        if entry.holders and not able:  # the artifact must be fetched first, which only one node should do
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
