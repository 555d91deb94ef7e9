"""Retires the old saves of checkpoints that several hosts write. A save is kept or retired as a whole.

Saves replace each other within a series: the names in one directory that differ only in their step. Their jobs and
world sizes do not matter, so any node can prune after the hosts have died.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice

from protocol.clock import stamp_ms
from protocol.composites import EPOCH_RECORDS_MAX, RETIRED, retired_epoch
from protocol.events import Declare
from protocol.placement.lanes import in_filter
from protocol.replication.rotation import Rotation
from protocol.replication.series import series_of
from protocol.shares.saves import Save
from protocol.streams.pruning import GRACE_MS, retire_save
from protocol.streams.view import StreamView
from protocol.values import Record

LATE_SHARE_MS = 15 * 60_000  # rows that gossip has missed arrive within this time, even after five failed exchanges


def series_in(view: StreamView, folder: str) -> list[list[Save]]:
    """Return the saves of each series in a directory of names, newest first."""
    series: dict[str, list[Save]] = {}
    for save in view.saves_below(folder):
        if save.name.rpartition("/")[0] == folder:
            series.setdefault(_series(save.name), []).append(save)
    return list(series.values())


def _series(name: str) -> str:
    return (series_of(name, True) or (name,))[0]


def replaced_names(view: StreamView, name: str) -> list[str]:
    """Return the other names in a checkpoint's series that have a retired save, the most recently retired first."""
    records = view.ctx.catalog.below(f"{RETIRED}/{name.rpartition('/')[0]}", EPOCH_RECORDS_MAX)
    retired = filter(None, (retired_epoch(r.name) for r in sorted(records, key=lambda r: r.order, reverse=True)))
    return list(dict.fromkeys(other for other, _ in retired if other != name and _series(other) == _series(name)))


def prune(view: StreamView, folder: str) -> list[Declare]:
    """Return the retirements of the saves in a directory of names that are no longer needed."""
    surplus = (save for saves in series_in(view, folder) for save in _surplus(view, saves))
    return [retire_save(save.name, save.epoch, True) for save in surplus]


def _surplus(view: StreamView, saves: Sequence[Save]) -> Iterator[Save]:
    whole = [save for save in saves if save.is_whole]
    keep_last, on_disk = (whole[0].terms.keep_last, whole[0].terms.on_disk) if whole else (0, "")
    durable = list(islice((save for save in whole if view.has_copies(save.records)), max(1, keep_last)))
    kept = {_key(save) for save in (*durable, *_unfinished(view, whole, durable))}
    kind = view.ctx.kind(saves[0].name)
    versions, newer_whole = Counter[str](), 0
    for save in saves:
        is_replaced = bool(durable) and save.order < durable[0].order
        if keep_last:
            is_outranked = len(durable) >= keep_last and save.order < durable[-1].order
            is_surplus = newer_whole >= keep_last and (is_outranked or not _may_be_whole(view, save, whole))
        else:
            is_surplus = is_replaced and kind is not None and versions[save.name] >= kind.versions
        age_ms = view.ctx.now_ms - max(stamp_ms(record.hlc) for record in save.known.values())
        if not save.is_whole and (is_replaced or not save.indexes):
            is_surplus |= age_ms > GRACE_MS and view.is_up_to_date()
        if is_replaced and kind is not None and kind.expire_after_seconds is not None:
            is_surplus |= age_ms > kind.expire_after_seconds * 1000 and view.members.policies_agree()
        is_wanted = view.is_declared(save.name) or in_filter(on_disk, save.name.rpartition("/")[2])
        is_surplus &= 0 in save.indexes or age_ms > LATE_SHARE_MS or not _may_be_newest(save, saves)
        if is_surplus and not (is_wanted and save.is_whole and not versions[save.name]) and _key(save) not in kept:
            yield save
        newer_whole += save.is_whole
        versions[save.name] += save.is_whole


def _may_be_newest(save: Save, saves: Sequence[Save]) -> bool:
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
    beyond = {_key(save) for save in whole[whole[0].terms.keep_last :]} if whole else ()
    newer = (save for save in copied if _key(save) in beyond and all(save.order > old.order for old in replicated))
    nearly = (save for save in newer if _has_replicated_share(view, save))
    best = (later[at] for at in view.best_replicated([save.records[-1] for save in later]))
    return [*later[-1:], *islice(copied, 1), *islice(nearly, 1), *best]


def _has_replicated_share(view: StreamView, save: Save) -> bool:
    return any(_were_replicated(view, save.records_of(host)) for host in save.shares)


def _were_replicated(view: StreamView, records: Sequence[Record]) -> bool:
    return all(view.copies_made(record) >= view.ctx.min_copies(record) for record in records)


def make_space(view: StreamView, rotation: Rotation, folder: str) -> list[Declare]:
    """Retire the oldest save of each series whose new parts find no space, if the kind's `keep` later ones are durable.

    The caller lets the holders delete it before it asks again.
    """
    events = []
    for saves in series_in(view, folder):
        kind = view.ctx.kind(saves[0].name)
        if kind is not None and kind.newest_kept and _lacks_space(view, rotation, saves):
            durable = (save for save in saves if save.is_whole and view.has_copies(save.records))
            last = next(islice(durable, kind.newest_kept - 1, None), None)
            older = [save for save in saves if last and save.order < last.order and not view.is_declared(save.name)]
            events += [retire_save(save.name, save.epoch, True) for save in older[-1:]]
    return events


def _lacks_space(view: StreamView, rotation: Rotation, saves: Sequence[Save]) -> bool:
    records = [record for save in saves for record in save.known.values()]
    waiting = (view.backlog.open[record.key] for record in records if record.key in view.backlog.open)
    stuck = (pending for pending in waiting if pending.own and not pending.asked)
    return any(rotation.full_nodes(pending, records) for pending in stuck)


def _key(save: Save) -> tuple[str, str]:
    return save.name, save.epoch
