"""Retires the old saves of checkpoints that several hosts write. A save is kept or retired as a whole.

Saves replace each other within a series: the names in one directory that differ only in their step. Their jobs and
world sizes do not matter, so any node can prune after the hosts have died.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, takewhile

from protocol.clock import stamp_ms
from protocol.events import Declare
from protocol.placement.lanes import in_filter
from protocol.replication.save_parts import is_save_part
from protocol.retention.keeping import Kept, Rule
from protocol.retention.save_history import SaveHistory, kept_for_adoption, point_of, progress_of
from protocol.retention.save_rollback import is_replaced
from protocol.retention.space import making_space
from protocol.retention.space.rotation import Rotation
from protocol.retention.space.space_check import pending_among, would_fit
from protocol.retention.versions.expiry import lifetime_ms
from protocol.shares.saves import Save
from protocol.streams import holding, upload_order
from protocol.streams.pruning import GRACE_MS, retire_save
from protocol.streams.save_order import by_series, is_run, run_of
from protocol.streams.skipping import SKIPPED
from protocol.streams.view import StreamView
from protocol.values import NodeId, Record

LATE_SHARE_MS = 15 * 60_000  # rows that gossip has missed arrive within this time, even after five failed exchanges
NO_RULE = "it is not one of the last saves, and neither its age, a protection nor a hold keeps it"
FOR_SPACE = "the holders or the quota have no space for the newest save"


@dataclass(frozen=True, slots=True)
class Pruning:
    """The protections to record or release first, and the saves to retire, each with its rule."""

    decisions: Sequence[Declare] = ()
    retired: Sequence[tuple[Save, str]] = ()
    is_blocked: bool = False  # a run's newest save lacks space, and all of its history must stay

    def retirements(self) -> list[Declare]:
        return [retire_save(save.name, save.epoch, True) for save, _ in self.retired]

    def events(self) -> list[Declare]:
        return [*self.decisions, *self.retirements()]


def series_in(view: StreamView, folder: str) -> list[list[Save]]:
    """Return the saves of each series in a directory of names, newest first."""
    return _series_among(view.saves_below(run_of(f"{folder}/name")), folder)


def _series_among(saves: Sequence[Save], folder: str) -> list[list[Save]]:
    return by_series(save for save in saves if save.name.rpartition("/")[0] == folder)


def outlives_expiry(view: StreamView, name: str) -> bool:
    """Whether a name has a whole save, and no later one of its series has its copies."""
    for series in series_in(view, name.rpartition("/")[0]):
        whole = [save for save in series if save.is_whole]
        for save in whole:
            if save.name == name:
                return True
            is_stored_alone = view.backlog.is_alone and all(map(view.is_available, save.indexes.values()))
            if is_stored_alone or view.has_copies(save.records):
                break
    return False


def plan(view: StreamView, folder: str) -> Pruning:
    """Decide which saves in a directory of names are no longer needed."""
    saves, history = _run_around(view, folder)
    kept = history.kept_keys()
    retired: dict[tuple[str, str], tuple[Save, str]] = {}
    for series in _series_among(saves, folder):
        adoptable = kept_for_adoption(view, series)
        retired |= {save.key: (save, why) for save, why in _surplus(view, series) if save.key not in adoptable}
        retired |= {save.key: (save, SKIPPED) for save in _skipped(view, series)}
    return Pruning(history.decisions(), [each for key, each in retired.items() if key not in kept])


def _skipped(view: StreamView, saves: Sequence[Save]) -> list[Save]:
    """Return the unsent saves of a series that the newest one replaces. This node has a part of each that has no copy.

    All hosts send the oldest save that is kept. While this node's uplink is slow, that one and the newest stay.
    """
    announced = [save for save in saves if save.is_announced]
    if not announced or not announced[0].terms.keep_last:
        return []
    newest = announced[0]
    earlier = [save for save in announced[1:] if save.terms.job == newest.terms.job]
    replaced = [save for save in earlier if progress_of(save) <= progress_of(newest)]
    leaving = [save for save in replaced if _has_lost_part(view, save)]
    if view.backlog.sending.is_slow(view.ctx.now_ms):
        unsent = [save for save in announced if _has_unsent_part(view, save) and save not in leaving]
        leaving += [save for save in unsent[:-1] if save in replaced]
    return [save for save in leaving if not _is_wanted(view, save, newest.terms.on_disk)]


def _has_unsent_part(view: StreamView, save: Save) -> bool:
    return any(pending.awaits_turn() for pending in pending_among(view.backlog, save.known.values()))


def _has_lost_part(view: StreamView, save: Save) -> bool:
    own = [record for record in save.known.values() if is_save_part(record) and record.origin == view.ctx.node]
    return not view.has_backups() and any(upload_order.is_lost(view, record) for record in own)


def kept_history(view: StreamView, folder: str) -> list[Save]:
    """Return the saves in a directory of names that a hold, a regression or their age keeps, newest first."""
    _, history = _run_around(view, folder)
    kept = history.kept_keys()
    return [save for save in history.whole if save.key in kept and save.name.rpartition("/")[0] == folder]


def explain(view: StreamView, run: str) -> list[tuple[Save, Kept]]:
    """Return a run's whole saves, newest first, each with the strongest rule that keeps it."""
    saves, history = _run_around(view, run)
    kept, rules = history.kept(), {}
    for series in by_series(saves):
        surplus = {save.key for save, _ in _surplus(view, series)}
        whole = [save for save in series if save.is_whole]
        for at, save in enumerate(whole):
            if save.key in surplus:
                rules[save.key] = Rule.SURPLUS
            elif at < whole[0].terms.keep_last or _is_wanted(view, save, whole[0].terms.on_disk):
                rules[save.key] = Rule.LAST_SAVES
            else:
                rules[save.key] = Rule.REPLICATING
    rules |= {save.key: Rule.CURRENT for save in history.whole[:1] if not is_replaced(view, save)}
    return [(save, kept.get(save.key) or Kept(save.records[-1], rules[save.key])) for save in history.whole]


def _run_around(view: StreamView, folder: str) -> tuple[list[Save], SaveHistory]:
    """Return the saves that are ordered together with those of a directory, and their history. A hook's have none."""
    run = run_of(f"{folder}/name")
    saves = view.saves_below(run)
    return saves, SaveHistory(view, run, saves if is_run(run) else ())


def _surplus(view: StreamView, saves: Sequence[Save]) -> Iterator[tuple[Save, str]]:
    """Yield the saves of a series that neither their count nor their copies keep, each with its rule."""
    whole = [save for save in saves if save.is_whole]
    keep_last, on_disk = (whole[0].terms.keep_last, whole[0].terms.on_disk) if whole else (0, "")
    durable = list(islice((save for save in whole if view.has_copies(save.records)), max(1, keep_last)))
    # A save whose copies are damaged or on an absent disk stays for as long as it would with them.
    once_durable = islice((save for save in whole if _were_replicated(view, save.records)), keep_last)
    kept = {save.key for save in (*durable, *once_durable, *_unfinished(view, whole, durable))}
    kind = view.ctx.kind(saves[0].name)
    versions, newer_whole = Counter[str](), 0
    for save in saves:
        has_successor = bool(durable) and save.order < durable[0].order
        if keep_last:
            is_outranked = len(durable) >= keep_last and save.order < durable[-1].order
            is_surplus = newer_whole >= keep_last and (is_outranked or not _may_be_whole(view, save, whole))
        else:
            is_surplus = has_successor and kind is not None and versions[save.name] >= kind.versions
        why = NO_RULE if is_surplus else ""
        age_ms = _age_ms(view, save)
        if has_successor and age_ms > GRACE_MS and _was_never_finished(view, save):
            why = "it has been incomplete for a day"
        if has_successor and is_too_old(view, save) and view.members.policies_agree():
            why = "it is older than expire_after"
        is_wanted = save.is_whole and not versions[save.name] and _is_wanted(view, save, on_disk)
        is_unranked = age_ms <= LATE_SHARE_MS and _lacks_generation(save, saves)
        if why and not (is_wanted or is_unranked) and save.key not in kept:
            yield save, why
        newer_whole += save.is_whole
        versions[save.name] += save.is_whole


def _was_never_finished(view: StreamView, save: Save) -> bool:
    """Whether a save lacks a share that no backup can have. `spore adopt` may have found only some of its records."""
    return not (save.is_announced or view.has_backups()) and view.is_up_to_date()


def _age_ms(view: StreamView, save: Save) -> int:
    return view.ctx.now_ms - max(stamp_ms(record.hlc) for record in save.known.values())


def is_too_old(view: StreamView, save: Save) -> bool:
    """Whether a save is older than its kind's `expire_after`."""
    return _age_ms(view, save) > lifetime_ms(view.ctx.kind(save.name))


def _is_wanted(view: StreamView, save: Save, on_disk: str) -> bool:
    """Whether a save's name is pinned, or is still on the first host's disk."""
    return view.is_declared(save.name) or in_filter(on_disk, save.name.rpartition("/")[2])


def _lacks_generation(save: Save, saves: Sequence[Save]) -> bool:
    """Whether a save may belong to a new job, whose first host has not stated its generation yet."""
    return not any(other.terms.job == save.terms.job and 0 in other.indexes for other in saves)


def _may_be_whole(view: StreamView, save: Save, whole: Sequence[Save]) -> bool:
    """Whether a save lacks shares whose rows may still arrive, so that another node may have reported it as durable."""
    if save.terms.world and not save.missing_ranks:
        return False
    later_ms = (stamp_ms(each.records[-1].hlc) for each in whole if each.order > save.order)
    return all(view.ctx.now_ms - at_ms < LATE_SHARE_MS for at_ms in later_ms)


def _unfinished(view: StreamView, whole: Sequence[Save], durable: Sequence[Save]) -> list[Save]:
    """Return the saves to keep among those after the newest durable one.

    They are the oldest, the newest with a copy of everything, and those that may have been reported as durable: the
    best replicated ones, and the newest beyond `keep_last` whose other copies may only be unknown here.
    """
    later = [save for save in whole if not durable or save.order > durable[0].order]
    copied = [save for save in later if all(map(view.backlog.receipts, save.records))]
    replicated = list(islice((save for save in later if _were_replicated(view, save.records)), 1))
    beyond = {save.key for save in whole[whole[0].terms.keep_last :]} if whole else ()
    newer = (save for save in later if save.key in beyond and all(save.order > old.order for old in replicated))
    partly = [save for save in newer if _has_replicated_share(view, save)]
    nearly = (save for save in partly if save in copied)
    unreachable = (save for save in partly if all(map(view.copies_made, save.records)))  # this node may be cut off
    best = (later[at] for at in view.best_replicated([save.records[-1] for save in later]))
    return [*later[-1:], *copied[:1], *islice(nearly, 1), *islice(unreachable, 1), *best]


def _has_replicated_share(view: StreamView, save: Save) -> bool:
    return any(_were_replicated(view, save.records_of(host)) for host in save.shares)


def _were_replicated(view: StreamView, records: Sequence[Record]) -> bool:
    return all(view.copies_made(record) >= view.ctx.min_copies(record) for record in records)


def plan_for_space(view: StreamView, rotation: Rotation, folder: str) -> Pruning:
    """Choose old saves to retire if new parts find no space. The holders must delete them before the next call."""
    if is_run(folder):
        return _sacrifice_history(view, rotation, folder)
    return Pruning((), [(save, FOR_SPACE) for save in _oldest_beyond_keep(view, rotation, folder)])


def _sacrifice_history(view: StreamView, rotation: Rotation, folder: str) -> Pruning:
    """Choose a run's least valuable checkpoint. The newest durable save of each series stays, with later ones."""
    saves, history = _run_around(view, folder)
    announced = {save.head: save for save in saves if save.is_announced and save.head is not None}
    points = {head: point_of(save, head) for head, save in announced.items()}
    newest = next((point.content for point in points.values()), None)
    # The durable directories of the newest checkpoint must not hide one that lacks space.
    heads = [head for head, point in points.items() if point.content != newest or not history.is_durable(head)]
    is_waiting = bool(heads) and points[heads[0]].content == newest
    unsent = takewhile(lambda head: not history.is_durable(head), heads)
    records = [[*announced[head].known.values()] for head in unsent]
    shortage = making_space.shortage_among(view, rotation, records, heads) if is_waiting else None
    if shortage is None:
        return Pruning()
    replaced = (save for series in by_series(saves) for save, _ in _surplus(view, series))
    held = {(hold.stream, hold.position.epoch) for hold in view.retirements.holds_below(run_of(saves[0].name))}
    if incomplete := [save for save in replaced if not (save.is_whole or save.key in held or _is_ahead(save, history))]:
        return Pruning((), [(incomplete[-1], FOR_SPACE)])  # only `kept_for_adoption` keeps it
    kept = list(history.kept().values())
    for series in by_series(history.whole):
        durable = next((save for save in series if history.is_durable(save.records[-1])), series[-1])
        staying = [save for save in series if save.order >= durable.order or view.is_declared(save.name)]
        kept += [Kept(save.records[-1], Rule.CURRENT) for save in staying]
    kept += [Kept(head, Rule.CURRENT) for head, save in announced.items() if not save.is_whole]
    measures = (lambda head: points[head].content), (lambda head: points[head].progress)
    sacrifice = making_space.sacrifice_for(view, heads, kept, shortage, *measures)
    if sacrifice is None:
        return Pruning(is_blocked=True)
    released = [holding.released(hold) for hold in dict.fromkeys(sacrifice.protections)]
    return Pruning(released, [(save, FOR_SPACE) for save in history.whole if save.records[-1] in sacrifice.snapshots])


def _is_ahead(save: Save, history: SaveHistory) -> bool:
    return all(progress_of(save) > progress_of(whole) for whole in history.whole)


def _oldest_beyond_keep(view: StreamView, rotation: Rotation, folder: str) -> list[Save]:
    """Return the oldest save of each series that lacks space, if the kind's `keep` later ones are durable."""
    oldest = []
    for saves in series_in(view, folder):
        kind = view.ctx.kind(saves[0].name)
        if kind is not None and kind.newest_kept and (full := _full_nodes(view, rotation, saves)):
            durable = (save for save in saves if save.is_whole and view.has_copies(save.records))
            last = next(islice(durable, kind.newest_kept - 1, None), None)
            older = [save for save in saves if last and save.order < last.order and not view.is_declared(save.name)]
            freed = [record for save in older for record in save.known.values()]
            unsent = ([r for r in save.known.values() if not view.backlog.has_copies(r)] for save in saves)
            if any(would_fit(view.backlog, full, wanted, freed) for wanted in unsent):
                oldest += older[-1:]
    return oldest


def _full_nodes(view: StreamView, rotation: Rotation, saves: Sequence[Save]) -> set[NodeId]:
    records = [record for save in saves for record in save.known.values()]
    waiting = pending_among(view.backlog, records)
    stuck = [pending for pending in waiting if pending.own and not pending.asked]
    full = {node for pending in stuck for node in rotation.full_nodes(pending, records)}
    return {node for node in full if not making_space.is_freeing(view, node, stuck)}
