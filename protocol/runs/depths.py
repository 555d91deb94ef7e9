"""Ranks the checkpoints of a run's attempts by their descent.

Each checkpoint has a *depth*. A command that has loaded the newest checkpoint saves at a greater depth than all before
it. `newest_of` compares depths first, because a trainer may count from 1 at each start, and clocks may differ.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from protocol.steps import heads_of, is_behind, series_key

ANY_SERIES = "/"  # no series has this key
ROUNDING_NS = 2 * 10**9  # a restore to another file system may round a time down by this much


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


def continued_series(loaded: Collection[str], chosen: str | None, known: Mapping[str, Saved]) -> list[str]:
    """Return the series that a command continues, if it has `loaded` some of the `known` checkpoints before it saved.

    Only the newest of a series counts, because the successor of an older checkpoint may still be behind the newest.
    """
    if chosen in loaded:
        return [ANY_SERIES]
    return [series for series, path in _heads(known).items() if path in loaded]


def descent_from(known: Mapping[str, Saved], series: Sequence[str]) -> Descent:
    """Return the descent of a command that began with the `known` checkpoints, and continues these series."""
    return Descent(max((each.depth for each in known.values()), default=0) + 1, series)


def with_depths(saved_ns: Mapping[str, int], known: Mapping[str, Saved], descent: Descent) -> dict[str, Saved]:
    """Give each checkpoint its depth. One that is `known`, also under another name, keeps the depth that it has.

    A new one of unknown descent shares the greatest depth with the newest of its series, so steps and times decide.
    """
    by_time = {each.saved_ns: each.depth for each in known.values()}
    depths: dict[str, int] = {}
    for path, time_ns in saved_ns.items():
        if _is_known(path, time_ns, known):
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


def with_earlier_ahead(saves: dict[str, Saved], at_start: Mapping[str, Saved], descent: Descent) -> dict[str, Saved]:
    """Rank the checkpoints from a command's start first, while it repeats lower steps of a series that it has not read.

    The steps would decide within that series, but the command may also write a `last.ckpt`, whose name has no step.
    """
    earlier = {path: each for path, each in saves.items() if _is_known(path, each.saved_ns, at_start)}
    own = {path: each for path, each in saves.items() if path not in earlier}
    earlier_heads = _heads(earlier)
    unread = [path for path in _heads(own).values() if not descent.includes(path)]
    if not any(is_behind(path, earlier_heads.get(series_key(path), path)) for path in unread):
        return saves
    lead = max(each.depth for each in earlier.values()) - max(each.depth for each in own.values())
    raised = {path: each._replace(depth=each.depth + max(0, 1 - lead)) for path, each in earlier.items()}
    return own | raised


def _is_known(path: str, saved_ns: int, known: Mapping[str, Saved]) -> bool:
    return path in known and 0 <= known[path].saved_ns - saved_ns < ROUNDING_NS


def _heads(saves: Mapping[str, Saved]) -> dict[str, str]:
    saved_ns = {path: each.saved_ns for path, each in saves.items()}
    return heads_of(saved_ns, {path: each.depth for path, each in saves.items()})
