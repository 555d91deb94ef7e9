"""Chooses what `spore rm` deletes of a run: its older saves, one of them, or the whole run once it has finished.

A cluster and a bucket use the same plan. A part stays for as long as any other snapshot needs it, also a fork's.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace

from protocol.clock import age_ms
from protocol.composites import EPOCH_RECORDS_MAX, position_of
from protocol.events import Declare
from protocol.holds import Cause, hold_of
from protocol.multimap import grouped
from protocol.names import INDEX_KIND, PART_KIND, called
from protocol.retention import save_retention
from protocol.retention.backup_controls import newest_controls
from protocol.retention.backup_retention import Backup
from protocol.retention.deleting import indexes_below, streams_of
from protocol.retention.keeping import Kept, Rule
from protocol.retention.reasons import reasons_for
from protocol.retention.save_history import checkpoint_of
from protocol.run_states import FINISHED
from protocol.shares.records import is_shared
from protocol.streams import holding, order, pruning
from protocol.streams.lease_record import current_lease
from protocol.streams.output import is_output
from protocol.streams.save_order import by_series
from protocol.streams.summary import Summary, short_name, snapshot_id
from protocol.streams.view import StreamView
from protocol.values import Record

# A later snapshot may lack something that these have, so only a user who names one deletes it.
DOUBTFUL = (Rule.OTHER_WRITER, Rule.LAST_COMPLETE, Rule.BEFORE_DELETION)
RECORDS_MAX = 100 * EPOCH_RECORDS_MAX  # a run keeps far fewer epochs
NEEDED = "the current or the last durable save"
WRITTEN = "its writer is still running; stop it, or use --keep-last"


@dataclass(frozen=True, slots=True)
class Request:
    """The options of `spore rm` for runs."""

    history: bool = False  # only the older saves, and not the whole run
    version: str = ""  # with `history`, only the save with this id or digest prefix
    finished: bool = False  # only if the run finished at least `older_seconds` ago
    older_seconds: float = 0.0
    purge: bool = False
    dry_run: bool = False


@dataclass(slots=True)
class Plan:
    """The snapshots of one run that a request deletes and keeps."""

    leaving: list[Record]  # indexes
    saves: dict[str, str]  # the checkpoint of each deleted snapshot or multi-host save, by its id
    kept: dict[str, str]  # why each other one stays, unless it is the current or the last durable one
    may_purge: bool = True  # False if the trash may have the only intact save
    to_read: set[Record] = field(default_factory=set)  # the content that must prove intact before a purge of history


def records_below(view: StreamView, run: str) -> list[Record]:
    """Return the indexes and parts that the manifest has of a run, including deleted and retired ones."""
    below = view.ctx.catalog.below
    return [*below(f"{INDEX_KIND}/{run}", RECORDS_MAX), *below(f"{PART_KIND}/{run}", RECORDS_MAX)]


def is_selected(view: StreamView, run: str, request: Request) -> bool:
    """Whether a request covers a run, which is given as its stream. Its age counts from its last record."""
    if not view.snapshots(run) and (request.history or not request.purge):
        return False  # it is deleted, and can only be purged
    if not request.finished:
        return True
    lease = current_lease(view.ctx, short_name(run))
    if lease is None or lease.state != FINISHED:
        return False
    last = max([lease.stamp, *(index.hlc for index in indexes_below(view, run))])
    return not request.older_seconds or age_ms(last, view.ctx.now_ms) >= request.older_seconds * 1000


def plan(view: StreamView, run: str, request: Request, writing: Collection[str] = ()) -> Plan:
    """Decide about a selected run. `writing` has the streams that this node writes."""
    if not request.history:
        holds = view.retirements.holds_below(run)
        held = {f"{hold.position}": f"held as {hold.label}" for hold in holds if hold.label and not hold.released}
        if any(view.is_pinned(node, run) for node in (view.ctx.node, *view.members.peers, *view.members.gone)):
            held[run] = "pinned"
        if held:
            return Plan([], {}, held, may_purge=False)
        return Plan(
            indexes_below(view, run), {snapshot_id(each): _checkpoint(each) for each in view.snapshots(run)}, {}
        )
    result = Plan([], {}, {})
    for name, indexes, reasons, obstacle in (*_snapshots(view, run, writing), *_saves(view, run)):
        if obstacle == NEEDED and not view.is_available(indexes[0]):
            result.may_purge = False
        elif obstacle == NEEDED and request.purge and not request.dry_run:
            result.to_read.update(view.content_records(indexes[0]))
        is_meant = name == request.version or any(i.digest.hex().startswith(request.version) for i in indexes)
        if not is_meant or (obstacle == NEEDED and not request.version):
            continue
        why = obstacle or next((each.reason for each in reasons if _prevents(each, request)), "")
        if why:
            result.kept[name] = why
        else:
            result.leaving += indexes
            result.saves[name] = _checkpoint(indexes[0])
    return result


def _checkpoint(index: Record) -> str:
    return called(index.name) if is_shared(index) else Summary.of(index).checkpoint


def _prevents(kept: Kept, request: Request) -> bool:
    """The protection of a save that was handed to a guest guards only against that guest."""
    if request.version:
        return kept.rule is Rule.HELD
    return kept.rule in DOUBTFUL or (kept.hold is not None and kept.hold.cause != Cause.HANDED_OVER)


Candidate = tuple[str, Sequence[Record], Sequence[Kept], str]  # id, indexes, rules, and why it cannot be deleted


def _snapshots(view: StreamView, run: str, writing: Collection[str]) -> Iterator[Candidate]:
    """Yield the snapshots of all directories and hosts of a run. Another watch may have a name below the run's."""
    own = [run, *streams_of(view, run)]
    for stream in view.names(run, shared=False):
        if is_output(stream) or stream not in own:
            continue
        snapshots = order.snapshots_of(view, stream)
        with_checkpoint = [index for index in snapshots if Summary.of(index).checkpoint]
        needed = [*_through_durable(view, snapshots), *_through_durable(view, with_checkpoint)]
        reasons = reasons_for(view, stream, snapshots)
        active = pruning.active_epochs(view, stream)
        for index in snapshots:
            obstacle = ""
            if index in needed:
                obstacle = NEEDED
            elif stream in writing or position_of(index.name).epoch in active:
                obstacle = WRITTEN
            yield snapshot_id(index), [index], reasons[index.key], obstacle


def _saves(view: StreamView, run: str) -> Iterator[Candidate]:
    """Yield the whole multi-host saves. The directories of one checkpoint are needed together."""
    explained = save_retention.explain(view, run)
    needed = set()
    for series in by_series(save for save, _ in explained):
        newest = _through_durable(view, [save.records[-1] for save in series])
        needed |= {checkpoint_of(save) for save in series[: len(newest)]}
    for save, kept in explained:
        yield save.id, [*save.indexes.values()], [kept], NEEDED if checkpoint_of(save) in needed else ""


def _through_durable(view: StreamView, indexes: Sequence[Record]) -> Sequence[Record]:
    """Return the newest snapshots, up to one that can be assembled and is durable, or else is the best replicated."""
    best = max(view.best_replicated(indexes), default=0)
    available = [at for at, index in enumerate(indexes) if view.is_available(index)]
    sufficient = [at for at in available if view.is_durable(indexes[at])] or [at for at in available if at >= best]
    return indexes[: sufficient[0] + 1] if sufficient else indexes


def retirements(view: StreamView, leaving: Sequence[Record]) -> list[Declare]:
    """Return the events that end the protections of a plan's snapshots and retire them. Post them without waiting."""
    events: list[Declare] = []
    for stream, indexes in sorted(grouped(leaving, lambda index: called(index.name)).items()):
        retired = [position_of(index.name) for index in indexes]
        epochs = view.epochs(stream)
        for epoch in epochs.values():
            numbers = [position.number for position in retired if position.epoch == epoch.name]
            events += holding.end_protections(epoch, numbers)
            if epoch.is_shared and numbers:
                events += [pruning.retire_save(stream, epoch.name, is_replaced=True)]
        events += pruning.retire_snapshots(view, stream, indexes, epochs=epochs)
    return events


def surplus_documents(view: StreamView, backup: Backup, plan: Plan) -> list[str]:
    """Return the keys of a plan's documents in a bucket, and of those that were retired before."""
    keys = []
    for document in backup.documents:
        is_retired = document.is_removed or view.retirements.covers(document.index)
        if document.index in plan.leaving or (is_retired and plan.may_purge):
            keys += [document.key]
    return keys


def ended_protections(backup: Backup, plan: Plan) -> list[Record]:
    """Return the records that end a bucket's protections of a plan's snapshots. Any later protection outranks them."""
    positions = {position_of(index.name) for index in plan.leaving}
    records = []
    for record in newest_controls(backup.controls):
        hold = hold_of(record)
        if hold is not None and hold.position in positions and not hold.label:
            records += [replace(record, hlc=record.hlc + 1, meta=holding.released(hold).meta)]
    return records
