"""The records of composite artifacts: indexes, parts and retirements. docs/internals/streams.md explains the design.

    spore-part/STREAM/EPOCH/NUMBER    a part: immutable content that is never published at a path
    spore-index/STREAM/EPOCH/NUMBER   a snapshot; its metadata lists the numbers of the parts that it needs
    spore/retired/STREAM/EPOCH        a control record: which numbers of the epoch are no longer needed

STREAM is the name that users see. An epoch is one writer's session, and its parts and indexes share one numbering.
"""

import math
import re
from bisect import bisect_left
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain, pairwise
from typing import NamedTuple

from protocol.caching import BoundedCache
from protocol.names import COMPOSITE_NAME, INDEX_KIND, PART_KIND, RESERVED_KIND, called, is_composite
from protocol.values import Meta as Meta  # noqa: PLC0414 - a part of this module's interface
from protocol.values import NodeId, Record, State, number_in, sorted_meta, text_in

NEEDS = "needs"  # a meta field of an index: the numbers of its parts
AFTER = "after"  # a meta field of an index or a retirement: the index that the epoch continues, as EPOCH/NUMBER
INHERITED_MARK = ("inherited", 1)  # in a part's meta: its origin recorded it without having the bytes
WITHHELD_MARK = ("ignored", 1)  # in a part's meta: it has git-ignored files, so members do not send it to guests
RETIRED = f"{RESERVED_KIND}/retired"
NEEDS_CHARACTERS_MAX = 1_000  # half of a record's metadata; the index's writer may use the rest
KEPT_CHARACTERS_MAX = 1_800
PARTS_MAX = 50_000  # parts of one snapshot: each is a row on every node, and a reader looks up all of them
EPOCH_RECORDS_MAX = 4 * PARTS_MAX  # per lookup
PARSED_BYTES = 2 << 20  # of cached sets of numbers
_RANGE = re.compile(r"([0-9a-f]{1,8})(?:-([0-9a-f]{1,8}))?")
_POSITION = re.compile(r"([0-9a-f]{16})/([0-9a-f]{1,8})")


class Position(NamedTuple):
    """The identity of a part or an index within its stream."""

    epoch: str
    number: int

    def __str__(self) -> str:
        return f"{self.epoch}/{self.number:08x}"

    @staticmethod
    def parse(text: str) -> Position | None:
        found = _POSITION.fullmatch(text)
        return Position(found[1], int(found[2], 16)) if found else None


def part_name(stream: str, position: Position) -> str:
    return f"{PART_KIND}/{stream}/{position}"


def index_name(stream: str, position: Position) -> str:
    return f"{INDEX_KIND}/{stream}/{position}"


def retirement_name(stream: str, epoch: str) -> str:
    return f"{RETIRED}/{stream}/{epoch}"


def is_index(name: str) -> bool:
    return name.startswith(f"{INDEX_KIND}/") and COMPOSITE_NAME.fullmatch(name) is not None


def artifact_name(name: str) -> str:
    """Return the stream of a part or an index, and any other record name unchanged."""
    return called(name) if is_composite(name) else name


def artifact_key(record: Record) -> Hashable:
    """Identify a version as users see it: all parts and indexes of a stream are one artifact."""
    return called(record.name) if is_composite(record.name) else record.key


def count_artifacts(records: Iterable[Record]) -> int:
    return len({artifact_key(record) for record in records})


@lru_cache(maxsize=4096)
def position_of(name: str) -> Position:
    """Return the position in the name of a part or an index."""
    _, epoch, number = name.rsplit("/", 2)
    return Position(epoch, int(number, 16))


def retired_epoch(name: str) -> tuple[str, str] | None:
    """Return the stream and the epoch in the name of a retirement, or None for any other name."""
    if not name.startswith(f"{RETIRED}/"):
        return None
    stream, _, epoch = name.removeprefix(f"{RETIRED}/").rpartition("/")
    return stream, epoch


@dataclass(frozen=True, slots=True)
class Numbers:
    """A set of numbers as sorted, disjoint, inclusive ranges. Its text is hexadecimal: `0-1f 2a 30-33`."""

    ranges: tuple[tuple[int, int], ...] = ()
    _count: int = field(init=False, repr=False, compare=False)  # precomputed, as each use of a snapshot reads it

    def __post_init__(self) -> None:
        object.__setattr__(self, "_count", sum(last - first + 1 for first, last in self.ranges))

    @staticmethod
    def of(numbers: Iterable[int]) -> Numbers:
        return Numbers.merged((number, number) for number in numbers)

    @staticmethod
    def merged(ranges: Iterable[tuple[int, int]]) -> Numbers:
        joined: list[tuple[int, int]] = []
        for each in sorted(ranges):
            first, last = each
            if joined and first <= joined[-1][1] + 1:
                joined[-1] = (joined[-1][0], max(last, joined[-1][1]))
            else:
                joined.append(each)
        return Numbers(tuple(joined))

    @staticmethod
    def union(sets: Iterable[Numbers]) -> Numbers:
        return Numbers.merged(dict.fromkeys(chain.from_iterable(numbers.ranges for numbers in sets)))

    def __str__(self) -> str:
        return " ".join(f"{first:x}" if first == last else f"{first:x}-{last:x}" for first, last in self.ranges)

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        return (number for first, last in self.ranges for number in range(first, last + 1))

    def __contains__(self, number: int) -> bool:
        return self._end_of_range_from(number) >= number

    def __le__(self, other: Numbers) -> bool:
        return all(other._end_of_range_from(first) >= last for first, last in self.ranges)

    def overlaps(self, other: Numbers) -> bool:
        """Whether the sets have a common number. This takes one search for each range of `other`."""
        return any(self._end_of_range_from(last) >= first for first, last in other.ranges)

    def _end_of_range_from(self, number: int) -> float:
        """Return the end of the last range that begins at or before a number."""
        at = bisect_left(self.ranges, (number + 1,))
        return self.ranges[at - 1][1] if at else -math.inf

    def below(self, limit: int) -> Numbers:
        return Numbers(tuple((first, min(last, limit - 1)) for first, last in self.ranges if first < limit))

    def widened(self, characters_max: int) -> Numbers:
        """Return a superset whose text fits the limit, by filling the smallest gaps."""
        numbers = self
        while len(str(numbers)) > characters_max and len(numbers.ranges) > 1:
            gaps = [(a[1], b[0]) for a, b in pairwise(numbers.ranges)]
            smallest = sorted(gaps, key=lambda gap: gap[1] - gap[0])[: 1 + len(gaps) // 8]
            numbers = Numbers.merged([*numbers.ranges, *smallest])
        return numbers


_NO_NUMBERS = Numbers()
# Each pruning reads the `needs` of all snapshots several times. A range takes its text and a reference.
_parsed: BoundedCache[str, Numbers] = BoundedCache(PARSED_BYTES, lambda numbers: 300 + 16 * len(numbers.ranges))


def parse_numbers(text: str) -> Numbers | None:
    """Parse the text of `Numbers`. Returns None if it is malformed."""
    if (known := _parsed.get(text)) is not None:
        return known
    ranges = []
    for word in text.split():
        parsed = _parse_range(word)
        if parsed is None:
            return None
        ranges.append(parsed)
    numbers = Numbers.merged(ranges)
    _parsed.put(text, numbers)
    return numbers


@lru_cache(maxsize=2048)  # a stream's snapshots repeat hundreds of ranges, and share them this way
def _parse_range(word: str) -> tuple[int, int] | None:
    found = _RANGE.fullmatch(word)
    if found is None:
        return None
    first = int(found[1], 16)
    last = int(found[2] or found[1], 16)
    return (first, last) if first <= last else None


def needs_of(index: Record) -> Numbers | None:
    """Return the numbers of an index's parts, or None if its metadata is malformed."""
    needs = parse_numbers(text_in(index.meta, NEEDS))
    return needs if needs is not None and len(needs) <= PARTS_MAX else None


def needed_numbers(index: Record) -> Numbers:
    """Return the numbers of an index's parts, or none if its metadata is malformed."""
    return needs_of(index) or _NO_NUMBERS


def parent_of(record: Record) -> Position | None:
    """Return the index that the epoch of an index or a retirement continues."""
    return Position.parse(text_in(record.meta, AFTER))


@dataclass(frozen=True, slots=True)
class Retirement:
    """The statement that an epoch's numbers below `below` are no longer needed, except those in `kept`.

    The epoch's writer states this unconditionally. Anyone else sets `through` to the last index that it knew, and the
    statement is void for a node that knows a later one: the writer was still at work.
    """

    below: int = 0
    kept: Numbers = Numbers()
    through: int | None = None
    ended: bool = False  # the writer has stopped for good
    after: Position | None = None  # outlives the epoch's indexes, so that later epochs can trace their ancestors
    author: NodeId = ""

    def lists(self, number: int) -> bool:
        return number < self.below and number not in self.kept

    def meta(self) -> Meta:
        fields: dict[str, str | int] = {"below": self.below, "kept": str(self.kept)}
        fields |= {} if self.through is None else {"through": self.through}
        fields |= {"ended": 1} if self.ended else {}
        fields |= {AFTER: str(self.after)} if self.after else {}
        return sorted_meta(fields)


@lru_cache(maxsize=64)  # every check of a part reads its retirement; a replaced one keeps hundreds of ranges alive
def retirement_of(record: Record | None) -> Retirement | None:
    """Parse a retirement record. A missing or malformed one retires nothing."""
    if record is None or record.state is not State.LIVE:
        return None
    below, kept = number_in(record.meta, "below"), parse_numbers(text_in(record.meta, "kept"))
    if below is None or kept is None:
        return None
    ended = number_in(record.meta, "ended") == 1
    return Retirement(below, kept, number_in(record.meta, "through"), ended, parent_of(record), record.origin)
