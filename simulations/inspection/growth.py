"""Finds the tables that grow with a fleet's history: in the manifest, on the disks, and anywhere in the core's memory.

Sizes alone are too noisy for random seeds. A table leaks if it still grows in the second half of a run, and keeps
entries from several early rounds beyond every retention period.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from enum import Enum

from protocol.caching import BoundedCache
from protocol.fleet import RESERVED_KIND
from protocol.replication import acceptance
from protocol.retention import predecessors
from protocol.retention.versions import lineage
from protocol.transfers import outbound
from simulations.fakes.node import SimNode

LEAKING_ROUNDS = 3  # a table of a few fixed keys may get one or two of them late
CAPPED = {  # caches that take longer than a run to reach their limits
    "core.acceptance._withdrawn": acceptance.WITHDRAWN_MAX,
    "core.outbound._given_up": outbound.GIVEN_UP_MAX,
    "core.predecessors._agents": predecessors.NAMES_MAX,
    "core.policy.lineages._newest": lineage.REMEMBERED_MAX,
}

Entry = tuple[object, ...]  # the keys that lead to an item; in a list, its position


class Census:
    """The entries of one node's tables, by the attributes that lead to each table."""

    def __init__(self, node: SimNode) -> None:
        self.tables: dict[str, set[Entry]] = defaultdict(set)
        self._seen: set[int] = set()
        self._queue: deque[tuple[str, Entry, object]] = deque([("core", (), node.core)])
        manifest = node.disk.catalog.tables
        for key in manifest.records:
            components = key.name.split("/")
            group = "/".join(components[: 2 if components[0] == RESERVED_KIND else 1])
            self.tables[f"records of {group}"].add(key)
        self.tables["holdings"].update(manifest.holdings)
        self.tables["members"].update(zip(manifest.members))
        self.tables["places"].update(zip(manifest.places))
        self.tables["files"].update(zip(node.store.files))
        self.tables["write-ahead log"].update(entry.record.key for entry in node.disk.pending())
        while self._queue:  # breadth first, so that a shared object gets its shortest path
            self._visit(*self._queue.popleft())

    def _visit(self, path: str, keys: Entry, value: object) -> None:
        if id(value) in self._seen or _is_bounded(value):
            return
        self._seen.add(id(value))
        if isinstance(value, set | frozenset):
            self.tables[path].update((*keys, item) for item in value)
        elif isinstance(value, dict | list | deque | tuple):
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                self.tables[path].add((*keys, key))
                self._queue.append((f"{path}[]", (*keys, key), item))
        elif type(value).__module__.startswith("protocol."):
            self._queue.extend((f"{path}.{name}", keys, getattr(value, name, None)) for name in _attributes(value))


def _is_bounded(value: object) -> bool:
    return isinstance(value, BoundedCache | Enum) or (isinstance(value, deque) and value.maxlen is not None)


def _attributes(value: object) -> Iterator[str]:
    yield from getattr(value, "__dict__", ())
    for base in type(value).__mro__:
        yield from getattr(base, "__slots__", ())
        yield from getattr(base, "__mypyc_attrs__", ())


class Growth:
    """Follows one node's tables. Call `sample` after each round of a steady workload."""

    def __init__(self, node: SimNode) -> None:
        self.node = node
        self.sizes: list[dict[str, int]] = []  # of each table after each round
        self._since: dict[str, dict[Entry, int]] = {}  # the round since which each entry has been in its table

    def sample(self) -> None:
        now = len(self.sizes)
        before = self._since
        self._since = {}
        for table, entries in Census(self.node).tables.items():
            known = before.get(table, {})
            self._since[table] = {entry: known.get(entry, now) for entry in entries}
        self.sizes.append({table: len(entries) for table, entries in self._since.items()})

    def leaks(self, kept_rounds: int) -> list[str]:
        """Describe the tables that grow, given that no rule keeps anything for more than `kept_rounds`."""
        early = range(1, len(self.sizes) - kept_rounds)  # the first round creates the permanent entries
        leaking: dict[str, str] = {}
        for table, since in sorted(self._since.items()):
            before = self.sizes[len(self.sizes) // 2].get(table, 0)
            is_growing = len(since) >= before + LEAKING_ROUNDS and len(since) > CAPPED.get(table, 0)
            keeps_history = len(set(since.values()).intersection(early)) >= LEAKING_ROUNDS
            outer = table.partition("[]")[0]
            if is_growing and keeps_history and (table == outer or outer not in CAPPED):
                leaking.setdefault(outer, f"{table} on {self.node.name} keeps growing: from {before} to {len(since)}")
        return list(leaking.values())


def find_leaks(rounds: Iterable[list[SimNode]], kept_rounds: int) -> list[str]:
    """Sample the nodes that each round yields, and describe their growing tables."""
    growths: dict[str, Growth] = {}
    for nodes in rounds:
        for node in nodes:
            growths.setdefault(node.name, Growth(node)).sample()
    return [leak for growth in growths.values() for leak in growth.leaks(kept_rounds)]
