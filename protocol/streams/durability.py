"""Decides whether a snapshot may be reported as durable.

Every command that waits for a snapshot or lists one asks `is_durable`. Without a `Demand`, the answer is the one that
pruning uses. A writer keeps each snapshot that was reported on its node until a later one is.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from protocol.streams.view import StreamView
from protocol.values import Record, RecordKey, StoreId


@dataclass(frozen=True, slots=True)
class Demand:
    """The protection that a caller asks for. 0 means as configured."""

    copies: int = 0
    domains: int = 0
    backed_up: Collection[RecordKey] = ()  # verified in a bucket, if the caller accepts that like `spore safe`


CONFIGURED = Demand()


def lacking(view: StreamView, records: Iterable[Record], demand: Demand = CONFIGURED) -> list[Record]:
    """Return the records that do not meet a demand. A bucket never replaces a stated number of copies."""
    missing = []
    for record in records:
        is_in_bucket = record.key in demand.backed_up or view.backlog.is_backed_up(record)
        if (demand.copies or not is_in_bucket) and not view.backlog.enough(record, demand.copies, demand.domains):
            missing.append(record)
    return missing


def copies_at_most(
    view: StreamView, records: Iterable[Record], demand: Demand, planned: Callable[[Record], Collection[StoreId]]
) -> int | None:
    """Return the copies of the rarest record, if too few stores are up for a demand and those have their copies.

    Return None if the demand is met, or if another copy can come. Only the stores that are up count. Copies beyond
    the usual number come only from the `planned` stores, such as a broadcast's, because no other replaces one of those.
    """
    backlog = view.backlog
    working = backlog.members.live.working_stores()
    counts = []
    for record in records:
        held = {store: receipt for store, receipt in backlog.receipts(record).items() if store in working}
        if backlog.suffice(record, held, demand.copies, demand.domains):
            continue
        usual = view.ctx.min_copies(record)
        needed = demand.copies or usual
        eligible = {candidate.store: candidate for candidate in backlog.candidates_of(record)}
        if needed > usual:
            eligible = {store: eligible[store] for store in planned(record) if store in eligible}
        possible = eligible | held
        if len(held) < min(needed, len(possible)) or backlog.suffice(record, possible, demand.copies, demand.domains):
            return None
        counts.append(len(held))
    return min(counts, default=None)


def is_durable(view: StreamView, index: Record, demand: Demand = CONFIGURED) -> bool:
    """Whether a snapshot is kept whole, and its index and all its parts meet a demand at this moment."""
    if not (demand.copies or demand.domains or demand.backed_up):
        return view.is_durable(index)
    records = view.whole(index)
    if records is None or lacking(view, records, demand):
        return False
    view.note_durable(index)
    return True
