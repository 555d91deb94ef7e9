"""Decides whether a version or a snapshot in a backup is *stranded*: no running node can deliver it without `adopt`."""

from protocol.composites import is_index
from protocol.names import called
from protocol.replication.causality import has_seen
from protocol.retention.versions.conflicts import are_kept, conflict_of
from protocol.retention.versions.lineage import LINEAGE, descends
from protocol.shares.records import is_shared
from protocol.streams.view import StreamView
from protocol.transfers.adoption import Adoption, Availability
from protocol.values import Record, State, text_in


def is_stranded(view: StreamView, adoption: Adoption, record: Record) -> bool:
    """Judge a whole version, or a snapshot by its index. The manifest need not know the record."""
    if view.ctx.kind(record.name) is None:
        return False
    if is_index(record.name):
        if is_shared(record) or view.retirements.covers(record) or view.is_available(record):
            return False
        later = (index for index in view.snapshots(called(record.name)) if index.order > record.order)
        return not any(descends(index, record) and view.is_available(index) for index in later)
    if any(_is_given_up_for(view, version, record) for version in view.ctx.versions(record.name)):
        return False
    if (copy := conflict_of(view.ctx, record)) is not None:
        return copy.order == record.order and is_stranded(view, adoption, copy)
    if view.ctx.knows_record(record) and has_source(view, record):
        return False
    return adoption.judge(record).standing is Availability.MISSING


def _is_given_up_for(view: StreamView, known: Record, version: Record) -> bool:
    """Whether the cluster needs no version, because of a later deletion or a later version that it can deliver."""
    if known.order <= version.order or (known.state is State.LIVE and not has_source(view, known)):
        return False
    return replaces(known, version) or not are_kept(view.ctx, version.name)


def replaces(other: Record, version: Record) -> bool:
    """Whether a backup need not restore a version, given another record of its name or of that name's conflict copies.

    A later version from another machine does not replace it, unless that machine had seen it.
    """
    if other.order < version.order:
        return False
    if other.state is State.DELETED and not other.has_replacement:
        return True
    if not text_in(version.meta, LINEAGE) or other.digest == version.digest:
        return True
    if other.state is State.LIVE and other.deletes(version.digest):  # `spore rm --version`
        return True
    is_plain_file = not other.meta  # a backup has assembled it from a snapshot, and only that names its machine
    return not is_plain_file and (descends(other, version) or has_seen(other, version))


def has_source(view: StreamView, version: Record) -> bool:
    """Whether a running node has a known version. A node without peers leaves deleted files to its bucket."""
    return view.backlog.is_alone or view.is_reachable(version.digest)
