"""Withdrawing the holdings of a store that this node no longer has.

A node whose root was removed or replaced starts with a new store id, but its manifest and its peers still list what the
old store held. Only the node itself can withdraw those holdings. It does so as the sweep reads them; every node
then counts fewer copies and begins repair.
"""

from collections.abc import Callable, Iterable

from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.names import called
from protocol.retention.survivors import is_covered
from protocol.streams.output import is_output
from protocol.streams.view import StreamView
from protocol.values import Digest, Holding, Rows


def in_former_stores(ctx: Context, held: Iterable[Holding]) -> list[Holding]:
    """Return this node's holdings in its previous stores, each once."""
    return list({h.key: h for h in held if h.node == ctx.node and h.store != ctx.store}.values())


def withdraw_former(ctx: Context, members: Membership, former: list[Holding], tell: Callable[[Rows], None]) -> None:
    """Retract holdings in this node's previous stores, unless a live node may still have those files."""
    gone = [h for h in former if not members.counts(h.node, h.store) or _is_doubtful(ctx, members, h)]
    if gone:
        rows = Rows(holdings=tuple(h._replace(seq=ctx.clock.stamp(ctx.now_ms, h.seq), present=False) for h in gone))
        ctx.commit_and_tell(rows, tell)


def _is_doubtful(ctx: Context, members: Membership, holding: Holding) -> bool:
    """Whether a copy in our old store may be gone, because the live node with that store id may be a disk clone. The
    last known copy stays listed, because that node may instead share the old root.
    """
    if any(row.store == holding.store and ctx.fleet.host(node).nfs_group for node, row in members.alive.items()):
        return False
    others = (h for h in ctx.catalog.holdings(holding.digest) if h.store != holding.store)
    return bool(members.counted(others))


def names_without_copy(view: StreamView, absent: Iterable[Digest]) -> list[str]:
    """Return the artifacts that need content which this root lacks, and which no other store or backup has."""
    ctx = view.ctx
    names = set()
    for digest in absent:
        if view.stores_of(digest) - {ctx.store}:
            continue
        for record in ctx.catalog.sharers(digest):
            is_obsolete = ctx.current(record.name) != record or view.trash.hides(record) or is_output(record.name)
            if is_obsolete or view.retirements.covers(record) or view.backlog.is_backed_up(record):
                continue
            if not is_covered(view, record):
                names.add(called(record.name))
    return sorted(names)
