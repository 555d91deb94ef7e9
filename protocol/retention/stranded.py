"""Decides whether a version or a snapshot in a backup is *stranded*: no running node can deliver it without `adopt`."""

from __future__ import annotations

from protocol.composites import is_index
from protocol.names import called
from protocol.replication.lineage import descends
from protocol.shares.records import is_shared
from protocol.streams.view import StreamView
from protocol.transfers.adoption import Adoption, Availability
from protocol.values import Record


def is_stranded(view: StreamView, adoption: Adoption, record: Record) -> bool:
    """Judge a whole version, or a snapshot by its index. The manifest need not know the record."""
    if view.ctx.kind(record.name) is None:
        return False
    if is_index(record.name):
        if is_shared(record) or view.retirements.covers(record) or view.is_available(record):
            return False
        later = (index for index in view.snapshots(called(record.name)) if index.order > record.order)
        return not any(descends(index, record) and view.is_available(index) for index in later)
    current = view.ctx.current(record.name)
    if current is not None and current.order > record.order:
        return False
    if view.ctx.knows_record(record) and has_source(view, record):
        return False
    return adoption.judge(record).standing is Availability.MISSING


def has_source(view: StreamView, version: Record) -> bool:
    """Whether a running node has a known version. A node without peers leaves deleted files to its bucket."""
    return view.backlog.is_alone or view.is_reachable(version.digest)
