"""Finds the checkpoints that a command wrote as one save, and ranks them without their order in time.

A trainer may save its model, a moving average and its optimizer in any order. Times therefore show only whether two
checkpoints belong together. This module performs no I/O.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from node.run.checkpoint.contents import Contents
from node.run.checkpoint.inventory import Checkpoint
from protocol.steps import is_same_step, role_of, series_key, suitability_of, trainings_in

PAUSE_NS = 60 * 10**9  # between two files of one save in one directory; a trainer may gather a model in between
BACK_TO_BACK_NS = 10**9  # the same, if only their times suggest that they belong together
WRITE_NS_PER_BYTE = 20  # both pauses grow by the time in which a disk of 50 MB/s writes the files
PARTS_MAX = 64  # each is compared with all others, and a batch job may write thousands of files at once

_DIGITS = re.compile(r"[0-9]+")
_RANK = re.compile(r"(?<![a-z])(?:rank|shard|process|proc|worker)[-_=]?[0-9]")
_SECONDARY_WORDS = frozenset({"ema", "swa", "opt", "optim", "optimizer", "optimizers", "scheduler"})
_CONTENTS_RANKS = {Contents.FULL: 2, Contents.WEIGHTS: 1, Contents.UNKNOWN: 1, Contents.OPTIMIZER: 0}


@dataclass(frozen=True, slots=True)
class Part:
    """The newest checkpoint of another series, and the checkpoint of the first series with which it was saved."""

    checkpoint: Checkpoint
    saved_with: Checkpoint


def other_parts(order: Sequence[Checkpoint]) -> list[Part]:
    """Return the checkpoints that were saved with the first in `order`, and whose names are as suitable as its name.

    A series that is one save behind counts too, because the command may have ended between two files of a save.
    """
    first = order[0]
    by_series: dict[str, list[Checkpoint]] = {}
    for each in order:
        if each.root == first.root:
            by_series.setdefault(_series_of(each), []).append(each)
    own = by_series.pop(_series_of(first))
    parts = []
    for other in by_series.values():
        head = other[0]
        if suitability_of(head.path) != suitability_of(first.path):
            continue
        is_one_behind = len(own) > 1 and is_same_step(head.path, own[1].path)
        compared = own[1:3] if is_one_behind else own[:2]
        if _are_one_save(compared, other[:2]):
            parts.append(Part(head, compared[0]))
    return parts[:PARTS_MAX]


def _series_of(checkpoint: Checkpoint) -> str:
    """Return a checkpoint's series. A number that is not recognized as a step, as in `dqn100.pt`, may still be one."""
    key = series_key(checkpoint.path)
    if checkpoint.step is not None or _RANK.search(key):
        return key
    return _DIGITS.sub("", key)


def _are_one_save(ours: Sequence[Checkpoint], theirs: Sequence[Checkpoint]) -> bool:
    """Whether two checkpoints are parts of one save. Each argument has one, and then its predecessor if it has one."""
    one = ours[0]
    other = theirs[0]
    if trainings_in(one.path) != trainings_in(other.path):
        return False
    predecessors = [*ours[1:], *theirs[1:]]
    began_ns = min(one.saved_ns, other.saved_ns)
    if any(each.saved_ns > began_ns for each in predecessors):  # one model was trained after the other
        return False
    is_beside = one.absolute.parent == other.absolute.parent
    pause_ns = abs(one.saved_ns - other.saved_ns) - WRITE_NS_PER_BYTE * (one.size + other.size)
    if one.step is None and other.step is None:
        return pause_ns <= (PAUSE_NS if is_beside else BACK_TO_BACK_NS)
    if one.step is None or other.step is None:  # `last.pt` and `step_9.pt` are two saves of the same thing
        return role_of(one.path) != role_of(other.path) and pause_ns <= BACK_TO_BACK_NS
    series_alternate = len(predecessors) == 2
    return is_same_step(one.path, other.path) and (is_beside or series_alternate or pause_ns <= BACK_TO_BACK_NS)


def main_parts(parts: Sequence[Checkpoint]) -> list[Checkpoint]:
    """Return the parts of a save that no other part outranks, in the order of their paths.

    The contents decide first. Then a name loses that has a word such as `ema`, or that adds words to another name, as
    `dqn_target_9.pt` does to `dqn_9.pt`.
    """
    roles = {each: role_of(each.path) for each in parts}
    ranks = {each: (_CONTENTS_RANKS[each.contents], _SECONDARY_WORDS.isdisjoint(roles[each])) for each in parts}
    highest = max(ranks.values())
    remaining = [each for each in parts if ranks[each] == highest]
    main = [each for each in remaining if not any(roles[other] < roles[each] for other in remaining)]
    return sorted(main, key=lambda each: each.path)
