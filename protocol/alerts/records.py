"""The control records of alerts. No guest receives them, and none has a URL or a command.

    spore/alerts/EVENT/HASH   the last message about one subject: its text, whether it is open, and recent occurrences
    spore/alerting/NODE       whether the node sends alerts, how full its `max_bytes` is, and if its root has changed

A node whose certificate is about to expire adds `expires` to `spore/renewed/NODE`, which a guest may write too.
`reports` describes the other problems in that record.
"""

from dataclasses import dataclass
from enum import StrEnum

from protocol.alerts.values import WITHOUT_RECOVERY, Alert, Event, Key, Notice, printable, short_hash
from protocol.context import Context
from protocol.events import Declare
from protocol.gossip.members import Membership
from protocol.names import RESERVED_KIND
from protocol.swim.claims import Standing
from protocol.values import Hlc, NodeId, Record, State, number_in, text_in

SENT, REPORTS, RENEWED = (f"{RESERVED_KIND}/{word}" for word in ("alerts", "alerting", "renewed"))
EXPIRES = "expires"  # in Unix seconds
RECORDS_MAX = 50_000  # per lookup; a run has a few
OCCURRENCES_MAX = 16  # more than an outbox keeps for one key
_EVENTS: dict[str, Event] = {event: event for event in Event}


class Role(StrEnum):
    """The order of the values is the order of precedence."""

    READY = "ready"
    FAILING = "failing"  # its last delivery failed
    OFF = "off"


_ROLES: dict[str, Role] = {role: role for role in Role}


@dataclass(frozen=True, slots=True)
class Sent:
    alert: Alert
    is_open: bool  # its recovery is still to be announced
    occurrences: tuple[str, ...]
    node: NodeId
    stamp: Hlc
    was_warning: bool = False  # it is sent again if it becomes an error


@dataclass(frozen=True, slots=True)
class NodeReport:
    role: Role = Role.OFF
    since_ms: int = 0  # when it began to send
    is_quota_short: bool = False
    root_alert: str = ""


def current_below(ctx: Context, prefix: str) -> list[Record]:
    """Return the newest version of each control record below a prefix."""
    oldest_first = sorted(ctx.catalog.below(prefix, RECORDS_MAX), key=lambda record: record.order)
    newest = {record.name: record for record in oldest_first}
    return [record for record in newest.values() if record.state is State.LIVE]


def _sent_of(record: Record) -> tuple[Key, Sent] | None:
    """Parse a record. Returns None for the event of a later release."""
    event = _EVENTS.get(text_in(record.meta, "event"))
    if event is None:
        return None
    occurrences = tuple(text_in(record.meta, "occurrences").split())
    subject, message = printable(text_in(record.meta, "subject")), printable(text_in(record.meta, "message"))
    alert = Alert(event, subject, message, occurrences[-1] if occurrences else "")
    is_open = number_in(record.meta, "open") == 1
    was_warning = number_in(record.meta, "warning") == 1
    return alert.key, Sent(alert, is_open, occurrences, record.origin, record.hlc, was_warning)


def all_sent(ctx: Context) -> dict[Key, Sent]:
    return dict(ctx.catalog.parsed_below(SENT, RECORDS_MAX, _sent_of))


def after(notice: Notice, before: Sent | None, node: NodeId) -> Sent:
    """Return what is known about a key once a notice has been delivered."""
    alert = notice.alert
    earlier = [each for each in (before.occurrences if before else ()) if each != alert.occurrence]
    is_open = not notice.is_recovery and alert.event not in WITHOUT_RECOVERY
    return Sent(alert, is_open, (*earlier, alert.occurrence)[-OCCURRENCES_MAX:], node, 0, alert.severity == "warning")


def delivered(sent: Sent) -> Declare:
    """Return the event that tells the other senders of a delivery."""
    alert = sent.alert
    meta: dict[str, str | int] = {"event": str(alert.event), "subject": alert.subject, "message": alert.message}
    meta["open"] = int(sent.is_open)
    meta["warning"] = int(sent.was_warning)
    meta["occurrences"] = " ".join(sent.occurrences)
    return Declare(0, f"{SENT}/{alert.event}/{short_hash(alert.subject)}", tuple(meta.items()))


def _report_of(record: Record) -> tuple[NodeId, NodeReport]:
    role = _ROLES.get(text_in(record.meta, "role"), Role.OFF)
    since_ms = number_in(record.meta, "since", 0)
    report = NodeReport(role, since_ms, number_in(record.meta, "quota") == 1, text_in(record.meta, "root"))
    return record.name.removeprefix(f"{REPORTS}/"), report


def own_report(ctx: Context) -> NodeReport:
    return all_reports(ctx).get(ctx.node, NodeReport())


def all_reports(ctx: Context) -> dict[NodeId, NodeReport]:
    return dict(ctx.catalog.parsed_below(REPORTS, RECORDS_MAX, _report_of))


def reported(ctx: Context, report: NodeReport) -> Declare:
    meta = (("role", str(report.role)), ("since", report.since_ms), ("quota", int(report.is_quota_short)))
    return Declare(0, f"{REPORTS}/{ctx.node}", (*meta, ("root", report.root_alert)))


def _may_send(members: Membership, node: NodeId) -> bool:
    """A suspected node that still has a session is probably only slow."""
    is_cut_off = members.standing(node) is Standing.SUSPECT and node not in members.sessions
    return members.is_alive(node) and not is_cut_off and not members.is_ephemeral(node)


def live_senders(members: Membership, reports: dict[NodeId, NodeReport]) -> list[NodeId]:
    """Return the live nodes that send alerts, in the order in which they try."""
    alive = [node for node in sorted(reports) if _may_send(members, node)]
    return [node for role in (Role.READY, Role.FAILING) for node in alive if reports[node].role is role]
