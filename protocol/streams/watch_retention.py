"""Chooses the snapshots of a watched directory to keep. It reads only their records, and no file names."""

from __future__ import annotations

from collections.abc import Sequence

from protocol.streams.summary import Summary, taken_at
from protocol.values import Record

KEEP_LAST = 3
KEEP_LAST_MAX = 1_000  # each kept snapshot is a row on every node, and pruning reads them all
HOURS = 6  # hourly snapshots by default; they share their checkpoints with the last saves
DELETED_SECONDS = 7 * 86_400  # long enough to notice a mistaken `rm -rf` after a holiday


def kept(history: Sequence[Record], keep_last: int, now_seconds: float) -> list[Record]:
    """Return the snapshots to keep, given all of them newest first. `keep_last` is 0 for the default."""
    count = keep_last or KEEP_LAST
    summaries = [Summary.of(index) for index in history]
    saves: dict[int, Record] = {}
    hours: dict[int, Record] = {}
    for index, summary in zip(history, summaries, strict=True):
        if len(saves) < count:
            saves.setdefault(summary.save, index)
        if not keep_last and summary.save in saves and now_seconds - taken_at(index) < HOURS * 3600:
            hours.setdefault(int(taken_at(index) // 3600), index)
    complete = [index for index, summary in zip(history, summaries, strict=True) if not summary.partial]
    before_deletions = [history[at] for at in _before_deletions(history, summaries, now_seconds)]
    return [*history[:count], *saves.values(), *hours.values(), *complete[:1], *before_deletions]


def _before_deletions(history: Sequence[Record], summaries: Sequence[Summary], now_seconds: float) -> list[int]:
    """Return the positions of the snapshot before most files, or all checkpoints, were deleted, and of the next one.

    The next one dates the deletion. A deletion that is still going on counts, however little it has removed so far.
    """
    if len(history) < 2:
        return []
    newest, positions = summaries[0], range(len(history))
    fullest = max(positions, key=lambda at: summaries[at].loose)
    is_deleted = 2 * newest.loose < summaries[fullest].loose or newest.loose < summaries[1].loose
    found = [fullest * is_deleted, next((at for at in positions if summaries[at].checkpoint), 0)]
    recent = (at for at in found if at and now_seconds - taken_at(history[at - 1]) < DELETED_SECONDS)
    return [each for at in recent for each in (at, at - 1)]
