"""Decides which durable parts a persistent origin keeps as replicas, if their writer has the original elsewhere.

It keeps all small parts, and the large parts of the newest snapshot. It evicts the other large parts at once, and so it
does with a trainer's saves, because a trainer needs room for only one more checkpoint.
"""

from protocol.chunks import CHUNK_BYTES
from protocol.composites import needed_numbers, position_of
from protocol.names import called
from protocol.retention.space.eviction import Eviction
from protocol.shares.records import is_shared
from protocol.streams.lease_record import current_lease
from protocol.streams.summary import Summary, short_name
from protocol.streams.view import StreamView
from protocol.transfers.release import Keeping
from protocol.values import Record


class OwnParts:
    def __init__(self, view: StreamView, eviction: Eviction) -> None:
        self.view = view
        self.ctx = view.ctx
        self._eviction = eviction
        self._cache_key: tuple[str, int, int] | None = None
        self._cached_index: Record | None = None

    def keeping(self, part: Record, is_link: bool) -> Keeping:
        """Decide about this node's file of a durable part. With `is_link`, that may be its user's file too."""
        if part.size <= CHUNK_BYTES and not is_link:
            return Keeping.REPLICA
        if is_shared(part):
            return Keeping.SURPLUS
        is_transient = is_link or self._has_trainer(called(part.name))
        own = self.view.members.own
        if self.view.backlog.is_alone and own.address:  # it may have guests, and they cannot read its bucket
            may_keep = is_link or not self._eviction.excess_bytes
        else:
            may_keep = own.accepting and not is_transient
        if not (may_keep and any(map(self._is_in_use, self.ctx.catalog.sharers(part.digest)))):
            return Keeping.SURPLUS
        return Keeping.WHILE_IN_USE if is_transient or self._awaits_index(part) else Keeping.REPLICA

    def _awaits_index(self, part: Record) -> bool:
        """Whether a part's snapshot is still being taken. Its index may yet show that the part belongs to a save."""
        newest = self._newest_index(called(part.name))
        return newest is None or newest.hlc < part.hlc

    def _has_trainer(self, stream: str) -> bool:
        newest = self._newest_index(stream)
        if newest is not None and Summary.of(newest).checkpoint:
            return True
        return current_lease(self.ctx, short_name(stream)) is not None

    def _is_in_use(self, part: Record) -> bool:
        """Whether the newest snapshot, the next one, or one that a user or a run holds needs a part."""
        stream = called(part.name)
        epoch, number = position_of(part.name)
        newest = self._newest_index(stream)
        if newest is None or newest.hlc < part.hlc:
            return True
        if position_of(newest.name).epoch == epoch and number in needed_numbers(newest):
            return True
        holds = self.view.retirements.holds(stream, epoch)
        return any(hold.label and not hold.released and hold.keeps(number) for hold in holds)

    def _newest_index(self, stream: str) -> Record | None:
        """Return a stream's newest index. Cached for the current event, which may ask for each of its parts."""
        key = (stream, self.ctx.now_ms, self.ctx.last_durable)
        if key != self._cache_key:
            indexes = self.view.snapshots(stream)
            self._cache_key = key
            self._cached_index = indexes[0] if indexes else None
        return self._cached_index
