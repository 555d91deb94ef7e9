"""Orders the saves of a run by ancestry.

The first host of a job states a *generation* above that of every other job's save which it knows. Save times order
only the saves of one generation. A rollback gives a new generation to an earlier checkpoint:

    spore/runs/watch/NAME/rollback   the ids of its `saves`, their `generation`, the `watch_generation`, and `at`
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from protocol.clock import saved_stamp, stamp_ms
from protocol.composites import Meta
from protocol.context import Context
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.multimap import grouped
from protocol.retention.versions.series import series_of
from protocol.shares.records import epoch_key, is_shared
from protocol.shares.saves import GENERATION, GENERATION_MAX, WATCH_GENERATION, Save
from protocol.values import Record, number_in, text_in

LOWEST_GENERATION = 1  # 0 means that a save states none
ROLLBACK_SAVES_MAX = 16  # the directories of one step; as many as a job restores


@dataclass(frozen=True, slots=True)
class Rollback:
    """A run's last rollback. Without `save_ids`, it went back to a snapshot."""

    save_ids: tuple[str, ...] = ()
    generation: int = 0
    watch_generation: int = 0
    at_ms: int = 0

    def meta(self) -> Meta:
        generations = (GENERATION, self.generation), (WATCH_GENERATION, self.watch_generation)
        return ("at", self.at_ms), ("saves", " ".join(self.save_ids)), *generations


def rollback_name(run: str) -> str:
    return f"{RESERVED_KIND}/runs/{run}/rollback"


def rollback_of(ctx: Context, run: str) -> Rollback:
    record = ctx.live(rollback_name(run)) if is_run(run) else None
    if record is None:
        return Rollback()
    meta = record.meta
    generation = min(GENERATION_MAX, number_in(meta, GENERATION, 0))
    save_ids = tuple(text_in(meta, "saves").split())
    return Rollback(save_ids, generation, number_in(meta, WATCH_GENERATION, 0), number_in(meta, "at", 0))


def is_run(prefix: str) -> bool:
    """Whether the saves below a prefix are those of `spore run`, and not of a hook."""
    return prefix.startswith(f"{WATCH_KIND}/")


def run_of(name: str) -> str:
    """Return the prefix below which saves are ordered together: a run's stream, or else the name's directory."""
    words = name.split("/")
    if words[0] == WATCH_KIND and len(words) > 2:
        return "/".join(words[:2])
    return name.rpartition("/")[0]


def saves_in(ctx: Context, records: Iterable[Record]) -> list[Save]:
    """Group the records of shares into saves, newest first."""
    epochs = grouped(filter(is_shared, records), epoch_key)
    saves = [Save.of(records) for records in epochs.values()]
    rollbacks = {run: rollback_of(ctx, run) for run in dict.fromkeys(run_of(save.name) for save in saves)}
    saves = _with_generations(saves, rollbacks)
    return sorted(saves, key=lambda save: save.order, reverse=True)


def series_name(name: str) -> str:
    """Return what the names in one directory that differ only in their step have in common, on every release."""
    return (series_of(name, True) or (name,))[0]


def by_series(saves: Iterable[Save]) -> list[list[Save]]:
    """Group saves by series, and keep their order."""
    return list(grouped(saves, lambda save: series_name(save.name)).values())


def _with_generations(saves: Sequence[Save], rollbacks: Mapping[str, Rollback]) -> list[Save]:
    """Apply the rollbacks, and give a generation to each save whose first host is late or runs an older release.

    Such a save gets the generation of its job. If that is unknown, it ranks above all that have an earlier time.
    """
    of_jobs: dict[str, int] = {}
    for save in saves:
        of_jobs[save.terms.job] = max(of_jobs.get(save.terms.job, 0), save.generation)
    highest: dict[str, int] = {}  # in each run, up to the time of the current save
    completed = []
    for save in sorted(saves, key=lambda save: save.time_ms):
        run = run_of(save.name)
        rollback = rollbacks[run]
        highest_before = highest.get(run, 0)
        by_time = max(highest_before, rollback.generation) if save.time_ms > rollback.at_ms > 0 else highest_before
        generation = save.generation or of_jobs[save.terms.job] or by_time
        if rollback.save_ids and save.id in rollback.save_ids:
            completed.append(replace(save, assigned_generation=rollback.generation, rolled_back_ms=rollback.at_ms))
        elif save.generation:
            completed.append(save)
        else:
            completed.append(replace(save, assigned_generation=generation))
        highest[run] = max(highest_before, generation)
    return completed


def next_generation(ctx: Context, run: str, known: Sequence[Save], job: str, time_ms: int) -> int:
    """Return the generation that a job's first host states for a save, given the known saves of its run.

    A job that has lost the run's lease never rises above another. A save that is recorded after a later one of its job
    stays below that one.
    """
    own = [save for save in known if save.terms.job == job and save.stated_generation]
    later = [save.stated_generation for save in own if stamp_ms(saved_stamp(save.indexes[0])) > time_ms]
    if later:
        return min(later)
    current = max((save.stated_generation for save in own), default=0)
    lease = ctx.current(f"{RESERVED_KIND}/runs/{run}")
    if lease is not None and lease.origin != ctx.node:
        return current or LOWEST_GENERATION
    rivals = [save.generation for save in known if save.terms.job != job]
    if current > max([rollback_of(ctx, run).generation, *rivals]):
        return current
    return generation_above(ctx, run, known)


def generation_above(ctx: Context, run: str, known: Sequence[Save]) -> int:
    """Return a generation above all known ones, and above those of earlier jobs whose saves are not known here.

    The term of a run's lease orders its jobs, whatever their clocks say. A job that began without a majority has no
    term of its own, and rises only above the saves that it knows. A hook's jobs have only their clocks.
    """
    highest = max([rollback_of(ctx, run).generation, *(save.generation for save in known)])
    lease = ctx.current(f"{RESERVED_KIND}/runs/{run}")
    floor_ms = ctx.now_ms if lease is None else stamp_ms(lease.hlc)
    return min(GENERATION_MAX, max(highest + 1, floor_ms))


def ranked_time_ms(save: Save, run: Sequence[Save]) -> int:
    """Return a save's time, raised above that of each earlier save of its run, to compare it with other artifacts."""
    time_ms = 0
    for each in reversed(run):
        time_ms = max(time_ms + 1, each.time_ms)
        if each.key == save.key:
            return time_ms
    return save.time_ms


def watch_generation(snapshots: Iterable[Record]) -> int:
    """Return the highest generation among the snapshots of a run's directory."""
    plain = (index for index in snapshots if not is_shared(index))
    return max((number_in(index.meta, GENERATION, 0) for index in plain), default=0)


def is_continued(save: Save, rollback: Rollback, snapshots: Iterable[Record]) -> bool:
    """Whether an attempt after a save may have written the run's directory. Older releases do not rule that out."""
    known = rollback.watch_generation if save.rolled_back_ms else number_in(save.first_meta, WATCH_GENERATION)
    return known is None or any(watch_generation([index]) > known for index in snapshots)


def is_abandoned(save: Save, rollback: Rollback) -> bool:
    """Whether a user has gone back to a snapshot since a save, so that no attempt may resume from the save."""
    return not rollback.save_ids and save.generation < rollback.generation
