"""Finds the snapshots that a run's attempts started from, and ranks them.

No observation proves that a command has resumed: it may read its checkpoint, fail to load it, and train from step 0.
Every start is therefore kept. Any node derives the starts from the snapshots' records, so they need no holds.
"""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from itertools import groupby, pairwise

from protocol.retention.keeping import Point, Start
from protocol.streams.holding import PROTECTED_MS
from protocol.streams.view import StreamView
from protocol.values import Record

CRASH_RATIO = 3  # an attempt with over this many times the saves of every later one may have preceded a crash loop


def starts_in(view: StreamView, points: Sequence[Point]) -> list[Start]:
    """Return the starts in a history, the most valuable first. `points` are newest first.

    A start may lack copies or be damaged, so the last durable snapshot of the same attempt counts as one too.
    """
    durable = starts_among(points, view.was_replicated, view.ctx.now_ms)
    available = starts_among(points, lambda index: view.is_available(index) or view.was_stored(index), view.ctx.now_ms)
    uploading = [start for start in available if start.is_preferred and not view.was_replicated(start.point.index)]
    return [*durable, *uploading]


def starts_among(points: Sequence[Point], is_usable: Callable[[Record], bool], now_ms: int) -> list[Start]:
    """Return the starts among the usable snapshots, the most valuable first."""
    return _ranked(_ends(points, is_usable, now_ms))


def _ends(points: Sequence[Point], is_usable: Callable[[Record], bool], now_ms: int) -> list[Start]:
    """Return the last usable snapshot of each attempt that another has followed within seven days, newest first.

    An attempt that saved nothing has no end of its own. The seven days of the end before it begin again.
    """
    attempts = [list(group) for _, group in groupby(points, key=lambda point: point.attempt.id)]
    ends: dict[Hashable, Start] = {}
    for later, earlier in pairwise(attempts):
        end = next((point for point in earlier if is_usable(point.index)), None)
        if end is None:
            continue
        is_newest_save = end.content == points[0].content
        since_ms = now_ms if is_newest_save else max(end.time_ms, later[0].attempt.began_ms)
        start = ends.get(end.content, Start(end, since_ms + PROTECTED_MS))
        ends[end.content] = replace(start, point=end)
    return [start for start in ends.values() if now_ms < start.until_ms]


def _ranked(starts: Sequence[Start]) -> list[Start]:
    """Prefer the end of the longest attempt, the newest start, and the start of a crash loop. Longer ones follow.

    The earliest of equally long attempts counts as the longest, so that a crash loop changes nothing.
    """
    if not starts:
        return []
    longest = max(reversed(starts), key=_saves)
    preferred = [longest, starts[0], _before_crashes(starts)]
    ranked = dict.fromkeys([*preferred, *sorted(starts, key=_saves, reverse=True)])
    return [replace(start, is_preferred=start in preferred) for start in ranked]


def _before_crashes(starts: Sequence[Start]) -> Start:
    """Return the end of the attempt that outlasts all later ones by the greatest factor, or else the newest start."""
    found = starts[0]
    greatest = float(CRASH_RATIO)
    later_saves = 1
    for later, start in pairwise(starts):
        later_saves = max(later_saves, _saves(later))
        ratio = _saves(start) / later_saves
        if ratio > greatest:
            found = start
            greatest = ratio
    return found


def _saves(start: Start) -> int:
    return start.point.attempt.saves
