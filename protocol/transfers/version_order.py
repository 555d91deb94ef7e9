"""Orders the transfers of one name's large versions: the one that has begun finishes, and then the newest goes.

A program may save a name faster than the link carries it. Versions that share the link, or that go oldest first, fall
ever further behind. The versions in between are sent once the link has caught up, if retention still keeps them.
"""

from collections.abc import Callable, Collection, Container

from protocol.clock import age_ms
from protocol.context import Context
from protocol.replication.pending import PendingReplication, ReplicationBacklog
from protocol.retention.versions.retirements import is_held_version
from protocol.values import Digest, NodeId, Record

OFFER_MS_MAX = 6_000  # twice the time that a target leaves an origin to offer a new version


def upload_waits(
    backlog: ReplicationBacklog, pending: PendingReplication, peer: NodeId, offered: Collection[tuple[NodeId, Digest]]
) -> bool:
    """Whether another version of its name goes to a peer before this one. `offered` are the open offers.

    A version that has a copy delays only the peers that still receive it, so a slow peer delays no first copy.
    """
    record = pending.record
    begun = {digest for _, digest in offered}
    is_needed = record.digest in begun or backlog.has_wait(record.digest) or is_held_version(backlog.ctx, record)
    for version in backlog.ctx.versions(record.name):
        other = backlog.open.get(version.key)
        if other is None or version.digest == record.digest:
            continue
        has_turn = version.digest in begun and not (other.receipts or record.digest in begun)
        is_next = other.asked and version.order > record.order and not is_needed
        if has_turn or is_next or (peer, version.digest) in offered:
            return True
    return False


def download_waits(
    ctx: Context, record: Record, wanted: Container[Digest], is_running: Callable[[Digest], bool]
) -> bool:
    """Whether another version of its name is arriving, or all its holders have a newer one that is to come.

    A version that is not `wanted` yet may be so once its origin has had the time to offer it.
    """
    for version in ctx.versions(record.name):
        may_come = version.digest in wanted or abs(age_ms(version.hlc, ctx.now_ms)) < OFFER_MS_MAX
        is_newer = may_come and version.order > record.order and version.digest != record.digest
        if is_running(version.digest) or (is_newer and _holders(ctx, record) <= _holders(ctx, version)):
            return True
    return False


def _holders(ctx: Context, record: Record) -> set[NodeId]:
    return {holding.node for holding in ctx.catalog.holdings(record.digest)}
