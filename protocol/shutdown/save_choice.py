"""Chooses the save that gets the link when the machine is about to end: the newest one that can finish."""

from collections.abc import Container, Iterable, Sequence
from math import inf
from typing import NamedTuple

from protocol.composites import Position, is_index, position_of
from protocol.shutdown.first_copies import NOISE
from protocol.streams.order import complete_among, newest_first
from protocol.values import NodeId, Record


class Unsent(NamedTuple):
    """A snapshot that a backup lacks."""

    records: Sequence[Record]  # its index is last, and may need the indexes of earlier snapshots
    left_bytes: int
    is_in_progress: bool = False


class Choice(NamedTuple):
    first: Unsent | None = None  # it gets the link
    waiting: frozenset[Record] = frozenset()  # indexes whose large parts are not sent now
    postponed: frozenset[Record] = frozenset()  # those of them that wait until the flush has ended


class Backup(NamedTuple):
    """The stored, unsent and held snapshots of one stream in a backup."""

    stored: Sequence[Record]  # indexes
    unsent: Sequence[Unsent]
    held: Container[Position]  # by a hold or a protection


def choose(backup: Backup, bytes_per_second: float, left_ms: float, flushing_node: NodeId = "") -> Choice:
    """Say which snapshots use the link. `flushing_node` is set if a run there waits for its last save.

    A partial snapshot is no save, because no run can continue from it. A held snapshot never waits.
    """
    stored = complete_among(backup.stored)
    by_save = {save: each for each in backup.unsent for save in newest_first(_saves_in(each.records))[:1]}
    newer = [by_save[save] for save in _outranking(by_save.keys(), stored)]
    may_wait = [each.records[-1] for each in backup.unsent if not _is_held(each.records, backup.held)]
    own = [index for index in stored if index.origin == flushing_node]
    postponed = frozenset(may_wait).difference(_outranking(may_wait, own))
    if not newer:
        return Choice(None, postponed, postponed)
    first = newer[first_save(newer, bytes_per_second, left_ms)]
    return Choice(first, frozenset(may_wait) - {first.records[-1]}, postponed)


def first_save(saves: Sequence[Unsent], bytes_per_second: float, left_ms: float) -> int:
    """Return the position of the save to upload now. `saves` are newest first, and newer than any that is stored.

    The rate is 0 until it has been measured, and `left_ms` is infinite if no notice has stated a deadline. A save
    displaces an older upload only with a margin, so that noisy estimates do not make the two take turns.
    """
    in_progress = next((at for at, save in enumerate(saves) if save.is_in_progress), None)
    if not bytes_per_second or (left_ms == inf and in_progress is None):
        return in_progress or 0
    possible_bytes = bytes_per_second * left_ms / 1000
    if left_ms == inf and in_progress is not None:  # without a deadline, switch only to a shorter upload
        possible_bytes = saves[in_progress].left_bytes
    for at, save in enumerate(saves):
        displaces_older = in_progress is not None and at < in_progress
        if save.left_bytes * (NOISE if displaces_older else 1) <= possible_bytes:
            return at
    return min(range(len(saves)), key=lambda at: saves[at].left_bytes)  # the rate may rise, or the machine stay longer


def _saves_in(records: Sequence[Record]) -> list[Record]:
    return complete_among([record for record in records if is_index(record.name)])


def _is_held(records: Sequence[Record], held: Container[Position]) -> bool:
    return any(is_index(record.name) and position_of(record.name) in held for record in records)


def _outranking(indexes: Iterable[Record], others: Sequence[Record]) -> list[Record]:
    """Return the indexes that outrank all the others, newest first."""
    best = newest_first(others)[:1]
    ranked = newest_first([*indexes, *best])
    return ranked[: ranked.index(best[0])] if best else ranked
