"""Says why each snapshot of a run or a watched directory is kept, for users."""

from protocol.multimap import first_position
from protocol.retention.keeping import Kept, Rule
from protocol.retention.watch_retention import WatchPolicy
from protocol.streams import order
from protocol.streams.summary import Summary, stream_of
from protocol.streams.view import StreamView
from protocol.values import Record, RecordKey


def reasons_for(
    view: StreamView, name: str, snapshots: list[Record], keep_last: int = 0
) -> dict[RecordKey, list[Kept]]:
    """Return the rules that keep each snapshot, the strongest first. `keep_last` overrides the stated one.

    `snapshots` is the caller's result of `snapshots_of`, because a second read could differ from it.
    """
    if not snapshots:
        return {}
    current = next(filter(view.whole, snapshots), snapshots[0])
    history = order.history_of(view, current)
    policy = WatchPolicy(view, stream_of(name), history, keep_last or Summary.of(current).keep_last)
    reasons: dict[RecordKey, list[Kept]] = {index.key: [] for index in snapshots}
    explained = policy.explain(history)
    for kept in (*explained, *policy.kept_against_guests(explained)):
        reasons.setdefault(kept.index.key, []).append(kept)
    durable_at = first_position(history, view.is_durable)
    needed = {index.key for index in (*history[:durable_at], *policy(history[durable_at:]))}
    continued = {index.key for index in history}
    for index in snapshots:
        if index.key not in continued:  # also beside another rule, which `spore rm --history` may override
            reasons[index.key].append(Kept(index, Rule.OTHER_WRITER))
        elif not reasons[index.key]:
            reasons[index.key].append(Kept(index, Rule.REPLICATING if index.key in needed else Rule.SURPLUS))
    return reasons
