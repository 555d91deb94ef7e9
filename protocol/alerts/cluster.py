"""The alerts that are not about runs: data without a live copy, full holders, lags and certificates."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from protocol.alerts.records import EXPIRES, LAGGING, UNDELIVERED, UNREADABLE, NodeReport, stated_problems
from protocol.alerts.values import Event, Key, Observation, Thresholds, duration
from protocol.clock import age_ms
from protocol.gossip.members import Membership
from protocol.gossip.routine_rows import RECENT_MS, has_routine_rows
from protocol.names import RESERVED_KIND, called, is_composite
from protocol.streams.output import is_output
from protocol.streams.view import StreamView
from protocol.swim.claims import Standing
from protocol.values import Member, NodeId, Record, number_in, text_in

NAMED_MAX = 3  # artifacts in one message
NEAR_CAP_POINTS = 5.0  # of disk usage, as in `spore doctor`
RECOVERY_POINTS = 2.0  # more, so that a disk at the threshold causes one alert
QUOTA_SHARE, QUOTA_RECOVERY_SHARE = 0.9, 0.85
EXPIRY_SHARE = 6  # a certificate is renewed with a third of its life left, so with a sixth, renewals have long failed
AUTHORITY_MS = 180 * 86_400_000  # twice the life of a node's certificate
AUTHORITY = "the certificate authority"  # no node has this name
_LAGS = (  # the meta field in which a node reports each, its event and its message
    (LAGGING, Event.DATABASE_LAGGING, "commits on {node} are not durable after a minute, in {text}"),
    (UNDELIVERED, Event.NOT_DELIVERED, "on {node}, {text}. `spore status` there lists all such files"),
    (UNREADABLE, Event.FILE_UNREADABLE, "data on {node} has no copy: {text}. `spore risk` there lists all such files"),
)


def is_answering(members: Membership, node: NodeId) -> bool:
    """Whether a node is alive and not suspected. A node whose peers all die takes 40 s to declare them dead."""
    return members.is_alive(node) and members.standing(node) is not Standing.SUSPECT


def has_no_live_copy(view: StreamView, record: Record) -> bool:
    """Whether a version is wanted, and only nodes that are down have it, or none.

    Parts of a stream that never left their writer are the usual cost of a lost machine, and no snapshot that was
    reported as durable needs them.
    """
    ctx, members = view.ctx, view.members
    if record.kind == RESERVED_KIND or is_output(record.name):
        return False
    if ctx.current(record.name) != record or ctx.expired(record):
        return False
    if view.retirements.covers(record) or view.trash.hides(record):
        return False
    if view.backlog.has_bytes(record.digest) or view.backlog.is_backed_up(record):
        return False
    if any(is_answering(members, holding.node) for holding in ctx.catalog.holdings(record.digest)):
        return False
    if view.copies_made(record):
        return True
    writer = members.own if record.origin == ctx.node else members.row(record.origin)
    kind = ctx.kind(record.name)
    may_be_batched = has_routine_rows(kind) and age_ms(record.hlc, ctx.now_ms) < RECENT_MS
    may_upload = writer is not None and members.is_alive(record.origin) and (writer.at_risk_count or may_be_batched)
    return not may_upload and not is_composite(record.name)


def answering_nodes(view: StreamView) -> frozenset[NodeId]:
    """Return the nodes whose copies rule out a version as a suspect."""
    return frozenset([view.ctx.node, *[node for node in view.members.alive if is_answering(view.members, node)]])


def observe_copies(view: StreamView, suspects: Sequence[Record], thresholds: Thresholds, found: Observation) -> None:
    """Add one alert for each node whose return would restore data. `suspects` are versions that may have no copy."""
    names: dict[NodeId, set[str]] = {}
    for record in suspects:
        if has_no_live_copy(view, record):
            holders = [holding.node for holding in view.ctx.catalog.holdings(record.digest)]
            node = min(holders or [record.origin], key=lambda each: (view.members.is_ephemeral(each), each))
            names.setdefault(node, set()).add(called(record.name))
    for node, lost in sorted(names.items()):
        listed = ", ".join([name[:120] for name in sorted(lost)[:NAMED_MAX]]) + " and more" * (len(lost) > NAMED_MAX)
        why = "no longer has the data" if is_answering(view.members, node) else "had the data, and is down"
        message = f"there is no live copy of {listed}: {node} {why}; see `spore risk --cluster`"
        found.add(Event.NO_LIVE_COPY, node, message, wait_ms=thresholds.no_live_copy_ms)


def is_quota_short(held_bytes: int, max_bytes: int | None, was_short: bool) -> bool:
    return max_bytes is not None and held_bytes >= max_bytes * (QUOTA_RECOVERY_SHARE if was_short else QUOTA_SHARE)


def observe_holders(
    view: StreamView, reports: dict[NodeId, NodeReport], sent: Collection[Key], wait_ms: int, found: Observation
) -> None:
    """Add the alerts about persistent holders that are nearly full or have another root. `sent` has the open ones."""
    members = view.members
    for node in (view.ctx.node, *members.peers):
        row, key = members.own if node == view.ctx.node else members.row(node), (Event.HOLDER_FULL, node)
        if row is None or row.excluded or node in members.removed or members.is_ephemeral(node):
            continue
        report = reports.get(node, NodeReport())
        if report.root_alert:
            found.add(Event.ROOT_CHANGED, node, report.root_alert)
        if not members.is_alive(node):
            found.undecided.add(key)
        elif message := _shortage_of(view, row, report, key in sent):
            found.add(Event.HOLDER_FULL, node, f"{message}; run `spore doctor` there", wait_ms=wait_ms)


def _shortage_of(view: StreamView, row: Member, report: NodeReport, was_sent: bool) -> str:
    if row.failed:
        return f"the disk of {row.node} has failed"
    cap_percent = view.ctx.fleet.routing_for(row.node).disk_cap_percent
    used_percent = 100 * row.used_bytes / max(1, row.capacity_bytes)
    usage = f"its disk is {used_percent:.0f}% full, and the cap for replicas is {cap_percent:g}%"
    if report.is_quota_short:
        return f"{row.node} is nearly full: its replicas are close to max_bytes"
    if not row.accepting:
        return f"{row.node} accepts no replicas, because it is full or drained: {usage}"
    is_near = used_percent >= cap_percent - NEAR_CAP_POINTS - RECOVERY_POINTS * was_sent
    return f"{row.node} is nearly full: {usage}" if is_near else ""


def observe_lags(view: StreamView, found: Observation) -> None:
    """Add an alert for each node that reports a lagging, missing or unreadable file. Its loss is no recovery."""
    for record in stated_problems(view.ctx):
        node = record.origin
        for field, event, message in _LAGS:
            text = text_in(record.meta, field)
            if not text or node in view.members.removed:
                continue
            if view.members.is_alive(node):
                found.add(event, node, message.format(node=node, text=text))
            else:
                found.undecided.add((event, node))


def is_expiring(not_before_seconds: int, not_after_seconds: int, now_ms: int) -> bool:
    return not_after_seconds - now_ms // 1000 < (not_after_seconds - not_before_seconds) // EXPIRY_SHARE


def observe_certificates(view: StreamView, authority_expires_ms: int, found: Observation) -> None:
    """Add an alert for each node that has reported an expiring certificate, and for the certificate authority."""
    ctx, members = view.ctx, view.members
    for record in stated_problems(ctx):
        node, expires_seconds = record.origin, number_in(record.meta, EXPIRES)
        if expires_seconds is None or node in members.removed:
            continue
        is_rented = members.is_ephemeral(node) or node in members.guests
        if is_rented and not members.is_alive(node):  # it is gone, or its certificate has expired
            found.undecided.add((Event.CERTIFICATE_EXPIRING, node))
            continue
        when = _expiry(expires_seconds * 1000 - ctx.now_ms)
        message = f"the certificate of {node} {when}; start an issuer, and run `spore renew` on {node}"
        found.add(Event.CERTIFICATE_EXPIRING, node, message)
    if authority_expires_ms and authority_expires_ms - ctx.now_ms < AUTHORITY_MS:
        message = f"{AUTHORITY} {_expiry(authority_expires_ms - ctx.now_ms)}; replace it with `spore rotate`"
        found.add(Event.CERTIFICATE_EXPIRING, AUTHORITY, message)


def _expiry(left_ms: int) -> str:
    return f"expires in {duration(left_ms)}" if left_ms > 0 else "has expired"
