"""Applies the rules of `expire_after` with a hosts file that is not in force yet, and deletes nothing.

It omits the conditions that only delay an expiry, such as a pending upload or an absent writer.
"""

from protocol.context import Context
from protocol.fleet import Fleet, Kind
from protocol.gossip.anti_entropy import AntiEntropy
from protocol.names import called, is_composite
from protocol.replication.policy import Policy
from protocol.retention import live_expiry, save_retention
from protocol.retention.shrinking import has_protection
from protocol.retention.versions.retirements import is_held_version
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

    def __init__(self, policy: Policy, anti_entropy: AntiEntropy, fleet: Fleet) -> None:
        now = policy.ctx
        ctx = Context(now.node, now.store, fleet, now.catalog, now.liveness, now_ms=now.now_ms, writers=now.writers)
        next_policy = Policy(ctx, policy.members, policy.backlog, policy.declarations)
        self._view = StreamView(next_policy, anti_entropy)

    def deletes(self, newest: Record) -> bool:
        """Whether a name's newest version or snapshot would expire."""
        view = self._view
        if not is_composite(newest.name):
            return view.series.expired(newest) and not is_held_version(view.ctx, newest)
        name = called(newest.name)
        if (save := view.save_of(newest)) is not None:
            return save_retention.is_too_old(view, save) and not save_retention.outlives_expiry(view, name)
        return live_expiry.is_too_old(view, newest) and not has_protection(view, name)
