"""Chooses the step from which a multi-host run resumes. It performs no I/O.

A save is one checkpoint directory that several hosts wrote. A step may have several, such as `model/step-5` and
`optimizer/step-5`. Each row describes one save, as `Saves.rows` lists them, newest first.
"""

from collections.abc import Collection, Iterator, Sequence

from node.run.checkpoint.ranking import is_named_best
from protocol.steps import is_same_step, series_key
from storage.portable.shares import Row

SAVES_MAX = 16  # per step; their ids must fit into a note
STARTUP_SAVES_MAX = 2  # a job that dies early may leave this many saves of which none is usable
NODES_NAMED_MAX = 5


def newest_step(rows: Sequence[Row], without: Collection[str] = ()) -> list[Row]:
    """Return the saves of the newest step that can be restored completely, or [] if there is none.

    A job can die between `model/step-6` and `optimizer/step-6`. Step 5 is then chosen, unless the user has rolled the
    run back to step 6. `without` has the ids of saves that must not be used.
    """
    steps = _usable_steps(rows, without)
    newest = next(steps, [])
    previous = next((saves for saves in steps if saves[0] not in newest), [])
    if not previous or newest[0].get("rolled_back"):
        return newest
    is_same_job = previous[0]["job"] == newest[0]["job"]
    lacks_a_directory = _series_in(newest) < _series_in(previous)
    return previous if is_same_job and lacks_a_directory else newest


def _series_in(saves: Sequence[Row]) -> set[str]:
    """Return the series that a step has saved. `best` is left out, because a job does not write it at every step."""
    return {series_key(row["path"]) for row in saves if not is_named_best(row["path"])}


def _usable_steps(rows: Sequence[Row], without: Collection[str]) -> Iterator[list[Row]]:
    """Yield, for each save in order of preference, the saves of its step if all of them can be restored."""
    for row in sorted(rows, key=_is_last_resort):
        saves = _saves_of_step(row, rows)
        if all(is_restorable(each) and each["id"] not in without for each in saves):
            others = [each for each in saves if each is not row]
            yield [row, *others][:SAVES_MAX]


def _is_last_resort(row: Row) -> bool:
    """Whether to try a save only after all others: `best` may be far behind, unless the user rolled back to it."""
    return is_named_best(row["path"]) and not row.get("rolled_back")


def _saves_of_step(save: Row, rows: Sequence[Row]) -> list[Row]:
    """Return a save, and the newest save at each other path that its job wrote at the same step.

    A trainer may split one step into several directories, such as the model and the optimizer, and can resume only with
    all of them.
    """
    by_path = {}
    for row in reversed(rows):  # oldest first, so that a newer save replaces an older one
        if row["job"] == save["job"] and is_same_step(row["path"], save["path"]):
            by_path[row["path"]] = row
    by_path[save["path"]] = save
    return list(by_path.values())


def is_restorable(save: Row) -> bool:
    """Whether all hosts have finished a save, and reachable nodes have all its parts."""
    return bool(save["whole"] and save["available"])


def reason_to_wait(skipped: list[Row], has_older: bool, absent: list[str]) -> str:
    """Return why the run must not continue without the `skipped` newer saves, or "".

    Machines that are destroyed without notice usually take their last save with them, so that loss alone is accepted.
    `has_older` says that an older step can be restored, and `absent` has the persistent nodes that are down.
    """
    has_unreachable_save = any(row["whole"] and not row["available"] for row in skipped)
    # One absent node cannot have all copies of durable data, but it is worth a wait if the run would start over.
    if has_unreachable_save and (len(absent) > 1 or (absent and not has_older)):
        return f"{', '.join(absent[:NODES_NAMED_MAX])} may hold its newest checkpoint; start them"
    skipped_paths = {row["path"] for row in skipped}
    has_lost_save = any(row.get("was_stored") and not row["available"] for row in skipped)
    if not has_older and (has_lost_save or len(skipped_paths) > STARTUP_SAVES_MAX):
        oldest = skipped[-1]
        why = oldest["why"] or "every copy is on a node that is gone"
        return f"none of its {len(skipped)} checkpoints can be used ({oldest['path']}: {why}); see `spore ls`"
    return ""
