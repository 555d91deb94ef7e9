"""Lets hosts that each write their own checkpoints agree on one of them.

A step number does not identify a checkpoint: a trainer may count from zero in each epoch or stage. Each host therefore
offers a *mark* of each recent checkpoint, which is the same on all hosts, in the order of its training.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from node.run.plain_checkpoints import STEPS_MAX
from node.watch.checkpoints import Found
from protocol.steps import is_behind, newest_of, progress_in


def mark_of(path: str) -> str:
    """Return the number of counters in a path and a hash of them. A host's note has no room for the paths."""
    counters = progress_in(path)
    return f"{len(counters)}:{blake2b(repr(counters).encode(), digest_size=4).hexdigest()}"


def are_comparable(marks_by_host: Sequence[list[str]]) -> bool:
    """Whether all hosts have names with equally many counters. Otherwise, only their step numbers can be compared."""
    counter_counts = [{mark.partition(":")[0] for mark in marks} for marks in marks_by_host]
    return bool(set.intersection(*counter_counts))


def marks_of(checkpoints: Sequence[Found]) -> list[str]:
    """Return the marks of the newest numbered checkpoints, newest first."""
    saved_ns = {found.path: found.saved_ns for found in checkpoints if found.step is not None}
    mark_by_path = {path: mark_of(path) for path in saved_ns}
    marks: list[str] = []
    while len(marks) < STEPS_MAX and (newest := newest_of(saved_ns)) is not None:
        marks.append(mark_by_path[newest])
        saved_ns = {path: time_ns for path, time_ns in saved_ns.items() if mark_by_path[path] != marks[-1]}
    return marks


def common_mark(marks_by_host: Sequence[list[str]]) -> str | None:
    """Return the newest mark that every host has, or None.

    Phases without numbers, such as `pretrain` and `finetune`, can share a mark. It is then old on a host that lags, so
    each mark counts with its oldest position on any host.
    """
    first, *others = marks_by_host
    common = [mark for mark in first if all(mark in marks for marks in others)]
    return min(common, key=lambda mark: max(marks.index(mark) for marks in marks_by_host), default=None)


def later_than_mark(checkpoints: Sequence[Found], mark: str) -> set[str]:
    """Return the paths of the numbered checkpoints that follow the agreed one, and that a trainer would prefer."""
    numbered = [found for found in checkpoints if found.step is not None]
    agreed_ns = {found.path: found.saved_ns for found in numbered if mark_of(found.path) == mark}
    agreed = newest_of(agreed_ns)
    if agreed is None:
        return set()
    later = set()
    for found in numbered:
        if found.path in agreed_ns or is_behind(found.path, agreed):
            continue
        if is_behind(agreed, found.path) or found.saved_ns > agreed_ns[agreed]:
            later.add(found.path)
    return later
