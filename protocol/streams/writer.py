"""Builds the events with which one node adds parts and snapshots to a stream, and prunes it.

An index needs only parts of its own epoch. To reuse a part of another epoch, the writer *inherits* it: it records the
same digest under a number of its own, and the holders acknowledge that record. No bytes are sent, and afterwards
nothing that another writer retires can affect this epoch's snapshots.
"""

from collections.abc import Callable, Collection, Container, Iterable, Sequence
from dataclasses import replace
from random import Random

from protocol.caching import BoundedCache
from protocol.composites import (
    AFTER,
    INHERITED_MARK,
    NEEDS,
    NEEDS_CHARACTERS_MAX,
    PARTS_MAX,
    WITHHELD_MARK,
    Meta,
    Numbers,
    Position,
    Retirement,
    index_name,
    part_name,
    position_of,
    retirement_name,
    retirement_of,
)
from protocol.effects import Source
from protocol.errors import Code, SporeError
from protocol.events import Declare, Inherit, Put
from protocol.multimap import first_position
from protocol.names import called, is_composite
from protocol.retention.versions.lineage import is_outranked_by_predecessor
from protocol.streams import pruning, upload_order
from protocol.streams.skipping import skipped_among
from protocol.streams.view import Epoch, StreamView
from protocol.values import ROTATED_MARK, STAND_IN, Digest, Record, RecordKey, memory_of

MODE = 0o600  # only the agent reads parts; whoever assembles them checks the user's permissions
NUMBER_MAX = 1 << 31  # a name has eight hexadecimal digits; the writer starts a new epoch long before they run out
CHECKED_BYTES = 4 << 20  # half of it holds the records of a database's 400 parts

# Receives snapshots, newest first, and returns those to keep.
KeepPolicy = Callable[[Sequence[Record]], Iterable[Record]]


class MissingPartsError(SporeError):
    """A snapshot needs parts that have too few copies or none. Add them again from their source."""

    code = Code.NOT_FOUND

    def __init__(self, stream: str, digests: Collection[Digest]) -> None:
        super().__init__(f"{len(digests)} parts of {stream} are no longer stored and must be read again")
        self.digests = frozenset(digests)


class TooManyPartsError(SporeError):
    code = Code.LIMIT_EXCEEDED


class EpochWriter:
    """One node's writer of one stream. The caller posts each event and waits for its answer."""

    def __init__(self, view: StreamView, stream: str, random: Random, parent: Record | None = None) -> None:
        """`parent` is the snapshot whose content this writer continues. It and its ancestors may be pruned later."""
        self.view, self.ctx, self.stream = view, view.ctx, stream
        self._random = random
        self.head = parent  # the newest snapshot that this writer has committed or continues
        self.skipped: list[Record] = []  # the unsent snapshots that the last `prune` has retired
        self.withheld: Container[Digest] = ()  # the parts that guests may not read; a change takes new records
        self._start_epoch()

    def _start_epoch(self) -> None:
        self.epoch = f"{self._random.getrandbits(64):016x}"
        self._after = position_of(self.head.name) if self.head else None
        self._next = 0
        self.view.newest_durable[self.epoch] = -1
        self._numbers: dict[Digest, int] = {}
        self._unindexed: set[int] = set()  # added since the last snapshot, so pruning must leave them alone
        self._checked: BoundedCache[int, Record] = BoundedCache(CHECKED_BYTES, memory_of)  # see `_record`

    def _replace_epoch(self) -> None:
        self.view.newest_durable.pop(self.epoch, None)
        self._start_epoch()

    def _allocate(self, digest: Digest) -> Position:
        self._numbers[digest] = self._next
        self._unindexed.add(self._next)
        self._next += 1
        return Position(self.epoch, self._next - 1)

    def _leave_foreign_retirement(self) -> None:
        """Start a new epoch if someone else has pruned this one, after a deletion or a takeover."""
        retirement = retirement_of(self.ctx.current(retirement_name(self.stream, self.epoch)))
        if retirement is not None and retirement.through is not None:
            self._replace_epoch()

    def _meta(self, meta: Meta, disposable: bool) -> Meta:
        return (*meta, (STAND_IN, self.stream[-200:]), *([ROTATED_MARK] if disposable else []))

    def _marks(self, digest: Digest) -> Meta:
        return (WITHHELD_MARK,) if digest in self.withheld else ()

    # --- parts ---

    def _record(self, number: int) -> Record | None:
        """Return a record of this epoch. A committed one is looked up once between two prunings, and not per snapshot.

        Any retirement but this writer's own ends the epoch.
        """
        record = self._checked.get(number)
        if record is None:
            record = self.view.at(self.stream, Position(self.epoch, number))
            if record is not None and not self.ctx.under_way(record):
                self._checked.put(number, record)
        return record

    def _own(self, digest: Digest) -> Record | None:
        number = self._numbers.get(digest)
        record = None if number is None else self._record(number)
        if record is None or self._is_stranded(record):
            return None
        is_marked = WITHHELD_MARK in record.meta
        return record if is_marked == (digest in self.withheld) else None

    def _is_stranded(self, record: Record) -> bool:
        """Whether a part needs copies that no node can be relied on to make, because its bytes are not here."""
        backlog = self.view.backlog
        if backlog.has_bytes(record.digest) or self.ctx.logging(record.digest) or backlog.is_backed_up(record):
            return False
        needed = self.ctx.min_copies(record) if record.key in backlog.open else 1
        return len(self.view.stores_of(record.digest)) < needed

    def _inheritable(self, digest: Digest) -> Record | None:
        """Return a record of this stream with this digest, if its bytes are here or have enough copies elsewhere."""
        view, sharers = self.view, self.ctx.catalog.sharers(digest)
        parts = (r for r in sharers if is_composite(r.name) and called(r.name) == self.stream)
        for record in (part for part in parts if not view.retirements.covers(part)):
            copies = self.ctx.min_copies(replace(record, origin=self.ctx.node))
            if view.backlog.has_bytes(digest) or view.backlog.is_backed_up(record):
                return record
            if len(view.stores_of(digest)) >= copies:
                return record
        return None

    def reuse(self, digest: Digest) -> bool:
        """Whether the next snapshot may need this digest without `add`. An own part is then kept until then."""
        self._leave_foreign_retirement()
        if self._own(digest) is None:
            return self._inheritable(digest) is not None
        self._unindexed.add(self._numbers[digest])
        return True

    def add(self, digest: Digest, blake3: Digest, size: int, source: Source, disposable: bool = False) -> Put:
        """Return the event that adds a part. This node may evict its copy of a durable, `disposable` part."""
        self._leave_foreign_retirement()
        name = part_name(self.stream, self._allocate(digest))
        return Put(0, name, digest, blake3, size, MODE, source, meta=self._meta(self._marks(digest), disposable))

    def lost(self) -> list[Digest]:
        """Return the parts of the newest snapshot that must be added again from their source.

        They include its index if a predecessor's state outranks it, so that even an unchanged file gets a new snapshot
        and becomes the name's newest state. Raises MissingPartsError if the snapshot was retired by someone else.
        """
        if self.head is None:
            return []
        records = self.view.whole(self.head)
        if records is None:
            raise MissingPartsError(self.stream, ())
        lost = [record.digest for record in records if self._is_stranded(record)]
        if self.head.origin == self.ctx.node and is_outranked_by_predecessor(self.ctx, self.head):
            lost.append(self.head.digest)
        return lost

    # --- snapshots ---

    def prepare(self, needs: Collection[Digest]) -> list[Inherit]:
        """Return the events that must be answered before `index`. Raises MissingPartsError and TooManyPartsError."""
        if len(needs) > PARTS_MAX:
            raise TooManyPartsError(f"{self.stream} has {len(needs)} parts, and the limit is {PARTS_MAX}; split it up")
        self._leave_foreign_retirement()
        own = {digest: None for digest in needs if self._own(digest) is not None}
        numbers = [*(self._numbers[digest] for digest in own), *range(self._next, self._next + len(needs) - len(own))]
        renumber = len(str(Numbers.of(numbers))) > NEEDS_CHARACTERS_MAX or self._next > NUMBER_MAX
        sources = {digest: self._inheritable(digest) for digest in needs if renumber or digest not in own}
        if missing := [digest for digest, source in sources.items() if source is None]:
            raise MissingPartsError(self.stream, missing)
        if renumber:
            self._replace_epoch()
        else:
            self._unindexed.update(self._numbers[digest] for digest in own)
        return [self._inherit(source) for source in sources.values() if source is not None]

    def take_over(self, records: Iterable[Record]) -> list[Inherit]:
        """Return the events that make another stream's records parts of this one.

        The caller keeps those records until a snapshot that needs these parts is durable.
        """
        return [self._inherit(record) for record in records]

    def _inherit(self, source: Record) -> Inherit:
        meta = self._meta((INHERITED_MARK, *self._marks(source.digest)), ROTATED_MARK in source.meta)
        return Inherit(0, part_name(self.stream, self._allocate(source.digest)), source, meta)

    def index(
        self,
        digest: Digest,
        blake3: Digest,
        size: int,
        source: Source,
        needs: Collection[Digest],
        meta: Meta = (),
        disposable: bool = False,
    ) -> Put:
        """Return the event that commits a snapshot. A later snapshot may need this index's digest like a part's."""
        if missing := [each for each in needs if each not in self._numbers]:
            raise MissingPartsError(self.stream, missing)
        fields: Meta = ((NEEDS, str(Numbers.of(self._numbers[each] for each in needs))),)
        fields += ((AFTER, str(self._after)),) if self._after else ()
        name = index_name(self.stream, self._allocate(digest))
        above = self.head.hlc if self.head else 0
        return Put(0, name, digest, blake3, size, MODE, source, meta=self._meta(meta + fields, disposable), above=above)

    def committed(self, index: Record) -> None:
        """Note that the event of `index` succeeded. Parts that were added before and are not needed may be pruned."""
        self.head, (epoch, number) = index, position_of(index.name)
        if epoch == self.epoch:
            self._unindexed = {added for added in sorted(self._unindexed) if added > number}

    def keep_early(self, digests: frozenset[Digest]) -> bool:
        """Keep these parts of an unfinished save across snapshots. Return whether `prune` can retire a former one.

        Call it only while no snapshot is being built. A former one stays if a kept snapshot needs it.
        """
        released = self.view.early_parts.pop(self.stream, frozenset()) - digests
        if digests:
            self.view.early_parts[self.stream] = digests
        self._unindexed.difference_update(self._numbers[digest] for digest in released if digest in self._numbers)
        return bool(released)

    def has_written(self, index: Record) -> bool:
        """Whether a snapshot belongs to the epoch that this writer is writing."""
        return position_of(index.name).epoch == self.epoch

    def acknowledged(self, durable: Record) -> Record | None:
        """Return a durable snapshot if this writer wrote it. A restart forgets who acknowledged inherited parts."""
        return durable if self.has_written(durable) else None

    def abandon(self) -> None:
        """Give up the snapshot that was being built, so that its parts may be pruned."""
        self._unindexed = set()

    # --- pruning ---

    def prune(self, policy: KeepPolicy, ended: bool = False, unfinished: Collection[Record] = ()) -> list[Declare]:
        """Return the retirements of the snapshots that a policy does not keep. With `ended`, this writer stops.

        The policy does not see the snapshots that are skipped, or the `unfinished` ones that give way to a newer save.
        Among the others, these stay regardless:

        - the newest;
        - the one after the newest durable one, and the one whose large parts are being uploaded;
        - those after the newest durable one that may have more copies than this node has heard of;
        - each of `_restore_points`, with what the policy keeps of the history up to that point.
        """
        self._leave_foreign_retirement()
        self._checked.clear()
        if ended:
            self.keep_early(frozenset())
        epochs = self.view.epochs(self.stream)
        own = epochs.get(self.epoch) or Epoch(self.epoch)
        continued = {e: n for e, n in pruning.ancestors(epochs, self._after).items() if e in epochs}
        ours = list(reversed(pruning.complete_indexes(own).values()))
        older = (
            i for e, last in continued.items() for n, i in pruning.complete_indexes(epochs[e]).items() if n <= last
        )
        history = [*ours, *sorted(older, key=lambda index: index.order, reverse=True)]
        self.skipped = skipped_among(self.view, history)
        leaving = {index.key for index in (*self.skipped, *unfinished)}
        ours = [index for index in ours if index.key not in leaving]
        history = [index for index in history if index.key not in leaving]
        durable = first_position(ours, self.view.is_durable)
        required = [*ours[:1], *ours[max(0, durable - 1) : durable]]
        required += self.view.awaiting_receipts(ours[:durable])
        if (begun := upload_order.uploading(self.view, self.stream)) is not None and begun.key not in leaving:
            required.append(begun)
        for at in self._restore_points(ours, durable):
            required += [*ours[at : at + 1], *policy(history[at:])]
        if ended:
            self.view.newest_durable.pop(self.epoch, None)
        kept = {index.key for index in (*required, *policy(history))}
        pruned = continued if durable < len(ours) else {}
        others = (epoch for epoch in epochs.values() if epoch.name != self.epoch)
        spared = {d for epoch in others for d in pruning.inherited_by(epoch, pruned.get(epoch.name, -1), kept)}
        needed = self._needed_in(own, kept, spared.union(self.view.early_parts.get(self.stream, ())))
        events = []
        if own.records:
            retirement = Retirement(self._next, needed, ended=ended, after=self._after)
            events = pruning.declaration(self.stream, own, retirement)
        self._numbers = {digest: number for digest, number in self._numbers.items() if number in needed}
        earlier = [e.name for e in epochs.values() if ended and e.origin == self.ctx.node and e.name != self.epoch]
        if spared and pruned:  # the holders have acknowledged the parts of this epoch's durable snapshot
            spared -= {record.digest for record in self.view.content_records(ours[durable])}
        for epoch, last in (dict.fromkeys(earlier, -1) | pruned).items():
            events += pruning.retire_foreign(self.view, self.stream, epochs[epoch], last, kept, spared)
        return events

    def _needed_in(self, own: Epoch, kept: Collection[RecordKey], spared: Collection[Digest]) -> Numbers:
        """Return the numbers of this writer's epoch that stay.

        They include the parts that other epochs inherit (`spared`). This epoch's record of such a part may be the only
        one that its holders know, because it may have replaced that of the source.
        """
        staying = {number: index for number, index in own.indexes.items() if index.key in kept}
        sources = [number for number, record in own.records.items() if record.digest in spared]
        return pruning.needed_by(staying, self._unindexed.union(sources))

    def _restore_points(self, ours: Sequence[Record], durable: int) -> list[int]:
        """Return the positions in `ours`, which is newest first, of the snapshots that a user may rely on.

        They are the newest durable one and, among the later ones, the best replicated and the last reported.
        """
        later, number = ours[:durable], self.view.newest_durable.get(self.epoch)
        reported = (at for at, index in enumerate(later) if position_of(index.name).number == number)
        return sorted({durable, *self.view.best_replicated(later), *reported})
