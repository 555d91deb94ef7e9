"""Applies the rules of `expire_after` with a hosts file that is not in force yet, and deletes nothing.

It omits the conditions that only delay an expiry, such as a pending upload or an absent writer.
"""

from __future__ import annotations

from copy import copy

from protocol.context import Context
from protocol.fleet import Fleet, Kind
from protocol.names import called, is_composite
from protocol.replication.retirements import is_held_version
from protocol.replication.series import Series
from protocol.retention import live_expiry, save_retention
from protocol.retention.shrinking import has_protection
from protocol.streams.view import StreamView
from protocol.values import Record


def may_expire_more(before: Kind, after: Kind) -> bool:
    """Whether a kind's new settings can expire a version that its old settings keep."""
    if before.expire_after_seconds is None or after.expire_after_seconds is None:
        return after.expire_after_seconds is not None
    is_shorter = after.expire_after_seconds < before.expire_after_seconds
    spares_fewer = after.expire_newest > before.expire_newest or after.newest_kept < before.newest_kept
    return is_shorter or spares_fewer


class ExpiryPreview:
    """Says which names another hosts file would expire now."""

    def __init__(self, series: Series, view: StreamView, fleet: Fleet) -> None:
        ctx = view.ctx
        self._view = view
        self._next_view = copy(view)
        self._next_view.ctx = Context(ctx.node, ctx.store, fleet, ctx.catalog, now_ms=ctx.now_ms, writers=ctx.writers)
        self._series = Series(self._next_view.ctx, series.backlog, series.declarations)

    def deletes(self, newest: Record) -> bool:
        """Whether a name's newest version or snapshot would expire."""
        if not is_composite(newest.name):
            return self._series.expired(newest) and not is_held_version(self._view.ctx, newest)
        name = called(newest.name)
        if (save := self._view.save_of(newest)) is not None:
            is_old = save_retention.is_too_old(self._next_view, save)
            return is_old and not save_retention.outlives_expiry(self._view, name)
        return live_expiry.is_too_old(self._next_view, newest) and not has_protection(self._view, name)
