"""Divides stored content among the runs that need it, for `spore du`."""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping

from protocol.streams import order
from protocol.streams.output import is_output
from protocol.streams.pruning import records_of_all
from protocol.streams.save_order import by_series
from protocol.streams.view import StreamView
from protocol.values import Record

CURRENT, HISTORY, TRASH = "current", "history", "trash"


def current_records(view: StreamView, run: str) -> set[Record]:
    """Return the parts and indexes of a run's current files, of its newest multi-host saves, and of its output."""
    indexes = []
    for stream in view.names(run, shared=False):
        whole = [index for index in order.snapshots_of(view, stream) if view.whole(index)]
        indexes += whole if is_output(stream) else whole[:1]
    indexes += [series[0].records[-1] for series in by_series(s for s in view.saves_below(run) if s.is_whole)]
    return set(records_of_all(view, indexes))


def divide[Key: Hashable](claims: Iterable[tuple[str, str, Key]], sizes: Mapping[Key, int]) -> dict[str, Counter[str]]:
    """Return each run's bytes by use. A claim has a use, a run, and the key of a file or an object.

    Content with several claims counts once: as current before history, and as history before trash.
    """
    unclaimed = {**sizes}
    totals: dict[str, Counter[str]] = defaultdict(Counter)
    for use, run, key in sorted(claims):  # the uses sort in that order
        totals[run][use] += unclaimed.pop(key, 0)
    return totals
