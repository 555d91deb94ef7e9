"""Finds the regressions of a watched directory that its snapshots' records show, so that any node can find them.

Only the writer sees the others (`protocol.holds.Cause`), and it records their protections itself.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from protocol.holds import Cause
from protocol.steps import folder_of, is_behind, series_key, step_of
from protocol.streams.summary import Summary
from protocol.values import Record

LOST_FILES_MIN = 2  # one file may be a lock or a marker
SCRATCH_FILES_MAX = 20  # a run's command may delete this many beside its checkpoints, as after each evaluation


@dataclass(frozen=True, slots=True)
class Regression:
    before: Record
    after: Record
    cause: Cause


def step_fell(before: Summary, after: Summary) -> bool:
    """Whether the newest checkpoint has a lower step than before. Steps of different series cannot be compared."""
    return is_behind(after.checkpoint, before.checkpoint)


def lost_checkpoints(before: Summary, after: Summary) -> bool:
    return bool(before.checkpoint) and not after.checkpoint


def lost_files(before: Summary, after: Summary) -> bool:
    """Whether half of the files outside checkpoints are gone. Files that became part of a checkpoint are not."""
    lost = min(before.loose - after.loose, before.files - after.files)
    if after.command and after.checkpoint and lost <= SCRATCH_FILES_MAX:
        return False
    is_emptied = lost > 0 and not after.files
    return is_emptied or (lost >= LOST_FILES_MIN and 2 * lost >= before.loose)


def lost_bytes(before: Summary, after: Summary) -> bool:
    """Whether half of the bytes are gone, and clearly more than the one save that a trainer rotates out."""
    lost = before.size - after.size
    rotated = (after.save_size or after.size) if after.checkpoint else 0
    return 2 * lost >= before.size and 2 * lost > 3 * rotated


def cause_between(before: Summary, after: Summary) -> Cause | None:
    """Return the regression from one snapshot to the next, if there is one."""
    has_trained_on = after.command and after.trained > before.trained > 0  # it resumed, and counts from the start
    if step_fell(before, after) and not has_trained_on:
        return Cause.STEP_FELL
    if lost_checkpoints(before, after) or lost_files(before, after) or lost_bytes(before, after):
        return Cause.SHRANK
    return None


def saved_lower_step(earlier: Mapping[str, int], now: Mapping[str, int]) -> bool:
    """Whether a new checkpoint has a lower step than the previous save of its series, which may still be there.

    Both arguments map the paths of checkpoints to the times at which they were saved. A save in another directory,
    such as `version_1`, overwrites nothing and may be another experiment's.
    """
    previous: dict[tuple[str, str], str] = {}
    for path in sorted(earlier, key=lambda path: (earlier[path], step_of(path) or 0)):
        previous[folder_of(path), series_key(path)] = path
    are_behind: dict[tuple[str, str], bool] = {}
    for path in sorted(now.keys() - earlier.keys()):
        series = folder_of(path), series_key(path)
        are_behind[series] = are_behind.get(series, True) and is_behind(path, previous.get(series, path))
    return any(are_behind.values())


def trained_after(before: Summary, after: Summary, cause: Cause | None, is_renumbered: bool = False) -> int:
    """Return a snapshot's `trained`. `cause` is the regression that its writer has seen."""
    has_fallen = step_fell(before, after) and not is_renumbered
    has_restarted = has_fallen or cause in (Cause.NOT_RESUMED, Cause.STEP_FELL)
    earlier = 0 if has_restarted or not before.checkpoint else before.trained or before.save
    return max(1, earlier + (after.save != before.save)) if after.checkpoint else 0


def regressions_in(history: Sequence[Record]) -> list[Regression]:
    """Return the regressions in a line of snapshots, which is given newest first.

    A deletion that spans many snapshots is measured from the fullest one. A partial snapshot proves no loss.
    """
    described = [(index, Summary.of(index)) for index in reversed(history)]
    complete = [(index, summary) for index, summary in described if not summary.partial]
    if not complete:
        return []
    found: list[Regression] = []
    previous = fullest = complete[0]
    for current in complete[1:]:
        index, summary = current
        cause = cause_between(previous[1], summary)
        has_halved = lost_files(fullest[1], summary)
        if has_halved:
            found.append(Regression(fullest[0], index, Cause.SHRANK))
        is_same_deletion = has_halved and (fullest is previous or fullest[1].save == previous[1].save)
        if cause is not None and not is_same_deletion:
            found.append(Regression(previous[0], index, cause))
        if has_halved or summary.loose >= fullest[1].loose:
            fullest = current
        previous = current
    return found
