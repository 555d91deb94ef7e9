"""Finds the checkpoints that a command wrote as one save, and ranks them without their order in time.

A trainer may save its model, a moving average and its optimizer in any order. Times therefore show only whether two
checkpoints belong together. This module performs no I/O.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from node.run.checkpoint.contents import Contents
from node.run.checkpoint.inventory import Checkpoint
from protocol.steps import counts_epochs, is_same_step, role_of, series_key, suitability_of, trainings_in

BACK_TO_BACK_NS = 10**9  # between two files of one save, if only their times suggest that they belong together
PAUSE_NS = 60 * 10**9  # before a moving average or an optimizer, which is no save by itself, and may need gathering
WRITE_NS_PER_BYTE = 20  # both pauses grow by the time in which a disk of 50 MB/s writes the later file
PARTS_MAX = 64  # each is compared with all others, and a batch job may write thousands of files at once

_LONG_NUMBER = re.compile(r"[0-9]{2,}")
_RANK = re.compile(r"(?<![a-z])(?:rank|shard|process|proc|worker)[-_=]?[0-9]")
_SECONDARY_WORDS = frozenset({"ema", "swa", "opt", "optim", "optimizer", "optimizers", "scheduler"})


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
        if is_one_behind and len(other) == 1 and _wins_only_by_name(head, first):
            continue  # a file that was saved once, such as an export, must not replace a later save
        compared = own[1:3] if is_one_behind else own[:2]
        if _are_one_save(compared, other[:2]):
            parts.append(Part(head, compared[0]))
    return parts[:PARTS_MAX]


def _wins_only_by_name(one: Checkpoint, other: Checkpoint) -> bool:
    """Whether `other` could be a save by itself, and only adds words to the name of `one`."""
    return not _is_secondary(other) and role_of(one.path) < role_of(other.path)


def _is_secondary(checkpoint: Checkpoint) -> bool:
    """Whether a checkpoint is a moving average, or the state of an optimizer or a scheduler."""
    return checkpoint.contents is Contents.OPTIMIZER or not _SECONDARY_WORDS.isdisjoint(role_of(checkpoint.path))


def _series_of(checkpoint: Checkpoint) -> str:
    """Return a checkpoint's series.

    A number that is not recognized as a step, as in `dqn100.pt`, may still be one. A single digit may instead number
    the models of one save, as in `q1.pt` and `q2.pt`.
    """
    key = series_key(checkpoint.path)
    if checkpoint.step is not None or _RANK.search(key):
        return key
    return _LONG_NUMBER.sub("", key)


def _are_one_save(ours: Sequence[Checkpoint], theirs: Sequence[Checkpoint]) -> bool:
    """Whether two checkpoints are parts of one save. Each argument has one, and then its predecessor if it has one."""
    one = ours[0]
    other = theirs[0]
    if trainings_in(one.path) != trainings_in(other.path):
        return False
    predecessors = [*ours[1:], *theirs[1:]]
    earlier, later = sorted((one, other), key=lambda each: each.saved_ns)
    if any(each.saved_ns > earlier.saved_ns for each in predecessors):  # one model was trained after the other
        return False
    is_beside = one.absolute.parent == other.absolute.parent
    pause_ns = later.saved_ns - earlier.saved_ns - WRITE_NS_PER_BYTE * later.size
    pause_max_ns = PAUSE_NS if is_beside and _is_secondary(later) else BACK_TO_BACK_NS
    are_written_together = pause_ns <= pause_max_ns
    if one.step is None and other.step is None:
        return are_written_together
    if one.step is None or other.step is None:  # `last.pt` and `step_9.pt` are two saves of the same thing
        return role_of(one.path) != role_of(other.path) and are_written_together
    if not is_same_step(one.path, other.path):
        return False
    series_alternate = len(predecessors) == 2
    have_one_unit = counts_epochs(one.path) == counts_epochs(other.path)  # `iter_9.pt` is long before `epoch_9.pt`
    return are_written_together or (have_one_unit and (is_beside or series_alternate))


def main_parts(parts: Sequence[Checkpoint]) -> list[Checkpoint]:
    """Return the parts of a save that no other part outranks, in the order of their paths.

    The contents decide first. Then a name loses that has a word such as `ema`, or that adds words to another name, as
    `dqn_target_9.pt` does to `dqn_9.pt`. Last, a file with weights outranks one without, such as a cache.
    """
    roles = {each: role_of(each.path) for each in parts}
    ranks = {each: _rank_of(each) for each in parts}
    highest = max(ranks.values())
    remaining = [each for each in parts if ranks[each] == highest]
    main = [each for each in remaining if not any(roles[other] < roles[each] for other in remaining)]
    if any(each.contents is Contents.WEIGHTS for each in main):
        main = [each for each in main if each.contents is not Contents.NEITHER]
    return sorted(main, key=lambda each: each.path)


def _rank_of(part: Checkpoint) -> tuple[bool, ...]:
    return part.contents is Contents.FULL, part.contents is not Contents.OPTIMIZER, not _is_secondary(part)
