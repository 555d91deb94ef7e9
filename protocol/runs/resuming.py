"""Decides whether a command has resumed, and which of its saves descend from the checkpoint that it loaded.

Each checkpoint has a *depth*. A command that has loaded the newest checkpoint saves at a greater depth than all before
it. `newest_of` compares depths first, because a trainer may count from 1 at each start, and clocks may differ.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from protocol.retention.regressions import RESUMABLE, is_input
from protocol.steps import (
    are_one_series,
    counts_in,
    heads_of,
    is_behind,
    is_called_latest,
    is_setting,
    lowercase_name,
    series_key,
    step_of,
)

ANY_SERIES = "/"  # no series has this key
ROUNDING_NS = 2 * 10**9  # a restore to another file system may round a time down by this much

# A batch job numbers its results too, and may finish them in any order. These words are a trainer's.
_UNFINISHED = re.compile(r"last|latest|checkpoint|ckpt")
_TRAINED = re.compile(r"step|epoch|iter|model|weights|state|snapshot|save|policy|agent|net|checkpoint|ckpt|\.pth")
_RESULT = re.compile(r"(?:feat|feature|embedding|activation|latent|logit|pred|prediction|result|hidden_state)s[^/]*$")
_PART = re.compile(r"(?:fold|(?<![a-z])(?:cv|split|seed|trial|task|shard|part|chunk))s?[-_=/]?([0-9]+)")
_DIRECTORY_NUMBER = re.compile(r"[-_]?#(?=/)")  # in a series key; Ultralytics writes to `train`, and then to `train2`


class Saved(NamedTuple):
    """The save time and the depth of one checkpoint."""

    saved_ns: int
    depth: int


@dataclass(frozen=True, slots=True)
class Descent:
    """A command's saves in these `series` descend from a checkpoint that it loaded, and get this `depth`."""

    depth: int = 0
    series: Sequence[str] = ()

    def includes(self, path: str) -> bool:
        return ANY_SERIES in self.series or series_key(path) in self.series


def is_same_training(save: str, chosen: str) -> bool:
    """Whether a new save belongs to the training that wrote `chosen`. Only such a save can show a restart from zero.

    Before it resumes, a command may write a cache or its initial model, or export a model that it has finished before.
    """
    if is_setting(save) or is_setting(chosen):
        return False
    if are_one_series(save, chosen):
        return True
    is_export = step_of(chosen) is not None and step_of(save) is None and not is_called_latest(save)
    return not (is_export or is_input(save) or is_input(chosen))


def adds_progress(save: str, chosen: str, earlier: Collection[str]) -> bool:
    """Whether a save is a further checkpoint. A command that has yet to resume may rewrite one, or save its step 0."""
    return save not in earlier and step_of(save) != 0 and is_same_training(save, chosen)


def replaces_progress(save: str, chosen: str, earlier: Collection[str], loaded: Collection[str]) -> bool:
    """Whether a save would set the run back, if its command has not resumed from `chosen` or an alternative to it.

    It would if it overwrites `chosen`, or has no higher a step in that series. A command that has `loaded` nothing must
    not overwrite any of the `earlier` checkpoints that it could resume from, such as the best model.
    Step 0 is excused, because a command may save its initial model before it resumes.
    """
    step = step_of(save)
    was_resumable = save in earlier and is_alternative(save, chosen)
    if save == chosen or (was_resumable and step != 0 and not loaded):
        return not is_setting(save)
    series = {_DIRECTORY_NUMBER.sub("", series_key(path)) for path in (save, chosen)}
    has_same_counts = len(series) == 1 and counts_in(save) == counts_in(chosen)
    if step == 0 or not (has_same_counts or is_behind(save, chosen)):
        return False
    is_trainers = step is not None or _UNFINISHED.search(lowercase_name(save)) is not None
    return save in earlier or (is_trainers and not is_further_work(save, chosen))


def needs_guard(path: str, chosen: str, observed: Collection[str]) -> bool:
    """Whether a restored save may be a model that `replaces_progress` does not protect, such as `model.pt`.

    Its name does not tell it from a side file that a command rewrites before it resumes, so it cannot stop the command.
    """
    stops_command = path in observed and is_alternative(path, chosen)
    return not (stops_command or is_setting(path) or is_input(path))


def is_further_work(save: str, chosen: str) -> bool:
    """Whether a new file is another fold's save or a batch job's result. Its command has no need to read `chosen`."""
    path = save.lower()
    is_result = _RESULT.search(path) is not None or _TRAINED.search(path) is None
    return _PART.findall(path) != _PART.findall(chosen.lower()) or (is_result and step_of(path) is not None)


def is_alternative(path: str, chosen: str) -> bool:
    """Whether a command may resume from a checkpoint instead of `chosen`. A new training reads its base model too."""
    name = path.rpartition("/")[2]
    if are_one_series(name, chosen.rpartition("/")[2]):
        return True
    is_named_like_save = step_of(path) is not None or RESUMABLE.search(name.lower()) is not None
    return is_named_like_save and not is_input(path)


def resumes_from(loaded: str, chosen: str, save: str) -> bool:
    """Whether a command has resumed that loaded an alternative to `chosen`, and then made its first save.

    It has not if it repeats the steps of `chosen` after it loaded an earlier stage's result, or an old opponent.
    """
    if not are_one_series(save, chosen) or is_behind(chosen, save):
        return True
    is_beside = loaded.rpartition("/")[0] == chosen.rpartition("/")[0]
    if are_one_series(loaded, chosen):
        return is_behind(loaded, save) or not is_beside or not is_behind(loaded, chosen)
    is_above = chosen.startswith(loaded[: loaded.rfind("/") + 1])
    repeats_loaded = is_behind(save, chosen) and (step_of(save) or 0) <= (step_of(loaded) or 0)
    return is_above and not repeats_loaded


def descent_from(loaded: Collection[str], chosen: str, known: Mapping[str, Saved]) -> Descent:
    """Return the descent of a command that has `loaded` some of the `known` checkpoints before its first save.

    Only the newest of a series counts, because the successor of an older checkpoint may still be behind the newest.
    """
    depths = {path: each.depth for path, each in known.items()}
    depth = max(depths.values(), default=0) + 1
    if chosen in loaded:
        return Descent(depth, [ANY_SERIES])
    heads = heads_of({path: each.saved_ns for path, each in known.items()}, depths)
    return Descent(depth, [series for series, path in heads.items() if path in loaded])


def with_depths(saved_ns: Mapping[str, int], known: Mapping[str, Saved], descent: Descent) -> dict[str, Saved]:
    """Give each checkpoint its depth. One that is `known`, also under another name, keeps the depth that it has.

    A new one of unknown descent shares the greatest depth with the newest of its series, so steps and times decide.
    """
    by_time = {each.saved_ns: each.depth for each in known.values()}
    depths: dict[str, int] = {}
    for path, time_ns in saved_ns.items():
        if path in known and 0 <= known[path].saved_ns - time_ns < ROUNDING_NS:
            depths[path] = known[path].depth
        elif time_ns in by_time:
            depths[path] = by_time[time_ns]
        elif descent.includes(path):
            depths[path] = descent.depth
    greatest = max(depths.values(), default=0)
    contested = {series_key(path) for path in saved_ns if path not in depths}
    for series, head in heads_of({path: saved_ns[path] for path in depths}, depths).items():
        if series in contested:
            depths[head] = greatest
    return {path: Saved(time_ns, depths.get(path, greatest)) for path, time_ns in saved_ns.items()}
