"""Orders the saves of a run by ancestry.

The first host of a job states a *generation* above that of every other job's save which it knows. Save times order
only the saves of one generation.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from protocol.clock import saved_stamp, stamp_ms
from protocol.composites import position_of
from protocol.context import Context
from protocol.fleet import WATCH_KIND
from protocol.names import called
from protocol.shares.records import is_shared
from protocol.shares.saves import GENERATION, GENERATION_MAX, WATCH_GENERATION, Save
from protocol.steps import series_key, step_of
from protocol.values import Record, number_in

LOWEST_GENERATION = 1  # 0 means that a save states none


def run_of(name: str) -> str:
    """Return the prefix below which saves are ordered together: a run's stream, or else the name's directory."""
    words = name.split("/")
    if words[0] == WATCH_KIND and len(words) > 2:
        return "/".join(words[:2])
    return name.rpartition("/")[0]


def saves_in(ctx: Context, records: Iterable[Record]) -> list[Save]:
    """Group the records of shares into saves, newest first."""
    epochs: dict[tuple[str, str], list[Record]] = {}
    for record in filter(is_shared, records):
        epochs.setdefault((called(record.name), position_of(record.name).epoch), []).append(record)
    saves = _with_generations([Save.of(records) for records in epochs.values()])
    return sorted(saves, key=lambda save: save.order, reverse=True)


def _with_generations(saves: Sequence[Save]) -> list[Save]:
    """Give a generation to each save that states none, because its first host is late or runs an older release.

    Such a save gets the generation of its job. If that is unknown, the save ranks above all that have an earlier time.
    """
    of_jobs: dict[str, int] = {}
    for save in saves:
        of_jobs[save.terms.job] = max(of_jobs.get(save.terms.job, 0), save.generation)
    highest: dict[str, int] = {}  # in each run, up to the time of the current save
    completed = []
    for save in sorted(saves, key=lambda save: save.time_ms):
        run = run_of(save.name)
        generation = save.generation or of_jobs[save.terms.job] or highest.get(run, 0)
        highest[run] = max(highest.get(run, 0), generation)
        completed.append(save if generation == save.generation else replace(save, assigned_generation=generation))
    return completed


def next_generation(known: Sequence[Save], job: str, time_ms: int, now_ms: int, has_lease: bool) -> int:
    """Return the generation that a job's first host states for a save, given the known saves of its run.

    A job that has lost the run's lease never rises above another. A save that is recorded after a later one of its job
    stays below that one.
    """
    own = [save for save in known if save.terms.job == job and save.stated_generation]
    later = [save.stated_generation for save in own if stamp_ms(saved_stamp(save.indexes[0])) > time_ms]
    if later:
        return min(later)
    current = max((save.stated_generation for save in own), default=0)
    if not has_lease:
        return current or LOWEST_GENERATION
    rivals = [save.generation for save in known if save.terms.job != job or save.generation > current]
    if current > max(rivals, default=0):
        return current
    return generation_above(known, now_ms)


def generation_above(known: Sequence[Save], now_ms: int) -> int:
    """Return a generation above all known ones. It is at least the time, which orders jobs that never met."""
    highest = max((save.generation for save in known), default=0)
    return min(GENERATION_MAX, max(highest + 1, now_ms))


def ranked_time_ms(save: Save, run: Sequence[Save]) -> int:
    """Return a save's time, raised above that of each earlier save of its run, to compare it with other artifacts."""
    time_ms = 0
    for each in reversed(run):
        time_ms = max(time_ms + 1, each.time_ms)
        if (each.name, each.epoch) == (save.name, save.epoch):
            return time_ms
    return save.time_ms


def watch_generation(snapshots: Iterable[Record]) -> int:
    """Return the highest generation among the snapshots of a run's directory."""
    plain = (index for index in snapshots if not is_shared(index))
    return max((number_in(index.meta, GENERATION) or 0 for index in plain), default=0)


def is_continued(save: Save, snapshots: Iterable[Record]) -> bool:
    """Whether an attempt after a save may have written the run's directory. Older releases do not rule that out."""
    known = number_in(save.indexes[0].meta, WATCH_GENERATION) if 0 in save.indexes else None
    return known is None or any(watch_generation([index]) > known for index in snapshots)


def has_advanced(path: str, save_path: str) -> bool:
    """Whether a later attempt's plain checkpoint replaces a save, provided that it is no copy of that save."""
    if series_key(path) != series_key(save_path):
        return False
    return (step_of(path) or 0) >= (step_of(save_path) or 0)
