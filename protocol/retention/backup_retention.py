"""Decides which objects a backup no longer needs.

A backup follows the stream's retirements, after a grace period. It stores one *document* per snapshot, and the
snapshot's parts as separate objects.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from protocol.composites import (
    EPOCH_RECORDS_MAX,
    RETIRED,
    Numbers,
    Position,
    needed_numbers,
    position_of,
    retired_epoch,
)
from protocol.fleet import WATCH_KIND
from protocol.multimap import grouped
from protocol.names import called
from protocol.retention.collector.buckets import STEPS_MAX, BackupSpace, in_grace
from protocol.retention.collector.margins import KEPT_MS
from protocol.retention.collector.thinning import levels
from protocol.retention.erasure import is_erased
from protocol.retention.versions.protected_copies import halvings, used_bytes
from protocol.shares.records import is_shared
from protocol.shares.saves import Save
from protocol.steps import step_of
from protocol.streams import order, pruning
from protocol.streams.output import is_output
from protocol.streams.save_order import series_name
from protocol.streams.trash import deletion_name
from protocol.streams.view import Epoch, StreamView
from protocol.values import NO_DIGEST, Digest, Record, State, digests_of

# A part that no document or known record needs may belong to a running upload, or to a document that is lost.
# Its own age does not tell when that happened, so an empty marker beside it begins its grace period.
ORPHAN_SECONDS = KEPT_MS // 1000
ORPHAN_MARK = ".removed"
UPLOAD_SECONDS = 3600  # a younger part gets no marker, which saves requests
RECHECKED_STEPS = 12  # a slow backup may skip this many multi-host saves; each costs a listing

Epochs = Mapping[str, Epoch]


@dataclass(frozen=True, slots=True)
class Document:
    """One snapshot in a backup."""

    key: str
    records: tuple[Record, ...]  # those of its parts, followed by its index
    objects: frozenset[str]  # the keys of the objects that have their content
    is_complete: bool = True  # all of those objects exist
    is_verified: bool = True  # it is complete and not removed, and no deletion threatens its objects
    is_removed: bool = False  # it is marked as retired, or as the last snapshot of a deleted stream
    retired_ms: int = 0  # when its grace period began

    @property
    def index(self) -> Record:
        return self.records[-1]

    @property
    def position(self) -> Position:
        return position_of(self.index.name)


@dataclass(frozen=True, slots=True)
class PartObject:
    """An object with the content of one part, or a bundle of several small ones."""

    key: str
    digest: Digest | None  # None for a bundle or a marker
    modified: float  # Unix time


@dataclass(frozen=True, slots=True)
class Backup:
    """One listing of a stream in a backup."""

    documents: tuple[Document, ...] = ()  # newest first
    parts: tuple[PartObject, ...] = ()
    has_unreadable: bool = False  # a document is damaged or in a later format, so its parts are unknown
    controls: tuple[Record, ...] = ()  # see `backup_controls`
    has_unreadable_control: bool = False  # it may hold any snapshot

    @property
    def complete(self) -> list[Document]:
        return [document for document in self.documents if document.is_complete and not document.retired_ms]

    @property
    def verified(self) -> list[Document]:
        return [document for document in self.documents if document.is_verified]


def numbers_of(index: Record) -> Numbers:
    """Return the numbers of an index and its parts."""
    return Numbers.union([needed_numbers(index), Numbers.of([position_of(index.name).number])])


def is_retired(epochs: Epochs, backup: Backup, index: Record) -> bool:
    """Whether a retirement covers a snapshot. A later index, also one that only the backup has, voids a condition."""
    name, number = position_of(index.name)
    epoch = epochs.get(name)
    if epoch is None or epoch.retirement is None or not epoch.retirement.lists(number) or number in epoch.records:
        return False
    if epoch.retirement.through is None:
        return epoch.retirement.author == index.origin
    stored = (document.position for document in backup.complete)
    last = max([-1, *epoch.indexes, *(position.number for position in stored if position.epoch == name)])
    return last <= epoch.retirement.through


def is_replaced(epochs: Epochs, index: Record) -> bool:
    """Whether an index belongs to a save that retention has retired, and not a user."""
    epoch = epochs.get(position_of(index.name).epoch)
    return is_shared(index) and epoch is not None and epoch.retirement is not None and epoch.retirement.ended


def is_contained(document: Document, newer: Iterable[Document]) -> bool:
    """Whether a verified document has all the records of another, as the newest of a chain of segments does."""
    epoch = document.position.epoch
    alike = (other for other in newer if other.is_verified and other.position.epoch == epoch)
    return any(numbers_of(document.index) <= numbers_of(other.index) for other in alike)


def whole_save(documents: Iterable[Document]) -> list[Document]:
    """Return the documents of the newest multi-host checkpoint for which those of all hosts are among `documents`."""
    shared = (document for document in documents if is_shared(document.index))
    for shares in grouped(shared, lambda document: document.position.epoch).values():
        if Save.of(record for share in shares for record in share.records).is_whole:
            return shares
    return []


def last_resort(epochs: Epochs, backup: Backup, has_successor: bool) -> list[Document]:
    """Return the documents of the newest complete snapshot, which stays even if it is retired.

    So does the newest one that is not partial, because a run continues from no other. The exception is a save that
    retention has retired, once the backup `has_successor` under another name.
    """
    resumable = [document for document in backup.complete if order.complete_among([document.index])]
    newest = whole_save(backup.complete) or [*backup.complete[:1], *resumable[:1]]
    return [document for document in newest if not (has_successor and is_replaced(epochs, document.index))]


def sole_descriptions(epochs: Epochs, staying: Iterable[Document], retired: Sequence[Document]) -> set[str]:
    """Return the keys of the retired documents that stay because no other one describes a record that is kept."""
    described = {record.digest for document in staying if document.is_complete for record in document.records}
    undescribed = {record.digest for record in pruning.records_in(epochs)} - described
    keys = set()
    for document in retired:
        if needed := undescribed.intersection(record.digest for record in document.records):
            undescribed -= needed
            keys.add(document.key)
    return keys


def surplus_documents(
    epochs: Epochs, backup: Backup, has_successor: bool = False, held: Collection[str] = ()
) -> list[str]:
    """Return the keys of the documents that are retired or contained in a newer one, and neither `held` nor kept."""
    newest_keys = {document.key for document in last_resort(epochs, backup, has_successor)}
    staying: list[Document] = []
    retired: list[Document] = []
    contained: list[str] = []
    for document in backup.documents:
        if document.key in held:
            staying.append(document)
        elif document.key not in newest_keys and (document.is_removed or is_retired(epochs, backup, document.index)):
            retired.append(document)
        elif is_contained(document, staying):
            contained.append(document.key)
        else:
            staying.append(document)
    needed = sole_descriptions(epochs, staying, retired)
    return [*contained, *(document.key for document in retired if document.key not in needed)]


def spared_documents(view: StreamView, backup: Backup, surplus: Collection[str], space: BackupSpace) -> list[Document]:
    """Return the `surplus` documents that stay for their grace period. A user's deletion has none."""
    now_ms = view.ctx.now_ms
    candidates = []
    for document in backup.documents:
        index = document.index
        is_candidate = document.key in surplus and document.is_complete and index.kind == WATCH_KIND
        if is_candidate and not (is_output(index.name) or view.trash.bars_recovery(index) or is_erased(view, index)):
            candidates.append(document)
    kept = [document.records for document in backup.complete if document.key not in surplus]
    retired = {each.records: each.retired_ms or now_ms for each in candidates}
    staying = in_grace(retired, kept, now_ms, space, view.ctx.routing.trash_percent)
    return [document for document in candidates if document.index in staying]


def retired_series(view: StreamView, folder: str) -> dict[str, dict[str, int]]:
    """Return the series below a name, each with the times at which its streams were last retired."""
    series: dict[str, dict[str, int]] = {}
    for record in sorted(view.ctx.catalog.below(f"{RETIRED}/{folder}", EPOCH_RECORDS_MAX), key=lambda each: each.hlc):
        if found := retired_epoch(record.name):
            name, _ = found
            series.setdefault(series_name(name), {})[name] = record.hlc
    return series


def rank_steps(times: Mapping[str, int]) -> list[str]:
    """Order a series' retired multi-host saves: the furthest, and then so that the first ones are spread over time."""
    names = sorted(times, key=times.__getitem__)
    ranks = dict(zip(names, levels(sorted(times.values())), strict=False))
    furthest = sorted(names, key=lambda name: step_of(name) or 0)[-1:]
    return list(dict.fromkeys([*furthest, *sorted(names, key=ranks.__getitem__)[::-1]]))


def steps_to_prune(times: Mapping[str, int], count: int) -> dict[str, bool]:
    """Return the retired multi-host saves that may need pruning, and whether each is among the `count` that stay."""
    ranked = rank_steps(times)
    staying = ranked[: min(count, STEPS_MAX)]
    recent = sorted(times, key=times.__getitem__)[-RECHECKED_STEPS:]
    once_furthest = sorted(times, key=lambda name: step_of(name) or 0)[-2:]
    displaced = ranked[len(staying) : STEPS_MAX + RECHECKED_STEPS]
    return {name: name in staying for name in (*recent, *once_furthest, *displaced)}


def surplus_parts(
    epochs: Epochs, backup: Backup, documents: Collection[str], uploaded: Collection[str], now: float
) -> list[str]:
    """Return the parts and markers that nothing needs once `documents` are deleted. This node has `uploaded` some."""
    freed = {key for document in backup.documents if document.key in documents for key in document.objects}
    freed.update(uploaded)
    modified = _unneeded(epochs, backup, documents)
    waiting = set()
    for key in sorted(modified.keys() - freed):
        marker = key + ORPHAN_MARK
        if not key.endswith(ORPHAN_MARK) and now - modified.get(marker, now) <= ORPHAN_SECONDS:
            waiting |= {key, marker}
    return [key for key in modified if key not in waiting]


def unmarked_orphans(epochs: Epochs, backup: Backup, now: float) -> set[str]:
    """Return the parts whose grace period must begin."""
    modified = _unneeded(epochs, backup, ())
    old = (key for key in modified if now - modified[key] > UPLOAD_SECONDS)
    return {key for key in old if key.removesuffix(ORPHAN_MARK) + ORPHAN_MARK not in modified}


def _unneeded(epochs: Epochs, backup: Backup, documents: Collection[str]) -> dict[str, float]:
    """Return when each object was written that no known record needs, and no document besides `documents`."""
    if backup.has_unreadable:
        return {}
    needed = {key for document in backup.documents if document.key not in documents for key in document.objects}
    recorded = {record.digest for record in pruning.records_in(epochs)}
    return {part.key: part.modified for part in backup.parts if part.key not in needed and part.digest not in recorded}


def removed_documents(view: StreamView, stream: str, backup: Backup) -> list[str]:
    """Return the keys of the documents to mark as removed, because a user has deleted the whole stream.

    Expiry marks nothing, just as it writes no tombstone for a file.
    """
    epochs = view.epochs(stream)
    if any(epoch.records for epoch in epochs.values()) or pruning.was_expired(view, stream):
        return []
    retired = (document for document in backup.verified if is_retired(epochs, backup, document.index))
    return [document.key for document in retired if not is_replaced(epochs, document.index)]


def plain_tombstone(view: StreamView, stream: str) -> Record | None:
    """Return the tombstone for the whole copies of a deleted database or log. Only backups have these versions."""
    deletion = pruning.deletion_of(view, stream)
    if deletion is None or view.ctx.live(stream) or pruning.was_expired(view, stream):
        return None
    return Record(stream, deletion.hlc, deletion.origin, NO_DIGEST, NO_DIGEST, 0, state=State.DELETED)


def has_missed_deletion(view: StreamView, document: Document) -> bool:
    """Whether a document is marked as deleted, and this node may be unaware of that deletion.

    The node must then leave the mark. It uploads the snapshot again if it knows that the deletion was undone or is
    void, or if it has heard of none although it has the rows of all members.
    """
    if not document.is_removed or document.retired_ms:
        return False
    index = document.index
    epoch, number = position_of(index.name)
    retirement = view.ctx.retirement(called(index.name), epoch)
    if view.ctx.current(deletion_name(index)) or (retirement is not None and retirement.lists(number)):
        return False
    return view.members.down() > 0 or not view.is_up_to_date()


def current_documents(epochs: Epochs, backup: Backup) -> list[Document]:
    """Return the documents that are verified and not retired."""
    return [document for document in backup.verified if not is_retired(epochs, backup, document.index)]


def kept_versions(view: StreamView, stored: Iterable[Record], limit: int) -> list[Record]:
    """Return the whole versions that stay in a backup that keeps the newest `limit` contents of each name.

    The cluster's current version stays too, and so do those before and after the latest loss of half of the data.
    """
    newest_first = sorted(stored, key=lambda version: version.order, reverse=True)
    histories = grouped(newest_first, lambda version: version.name)
    kept: list[Record] = []
    for name, history in histories.items():
        contents = digests_of(history)
        digests = set(list(contents)[:limit])
        if current := view.ctx.current(name):
            digests.add(current.digest)
        if losses := halvings(history, used_bytes):
            digests.update(version.digest for version in losses[-1])  # the next backup needs both to see the loss
        kept += [version for version in history if version.digest in digests]
    return kept
