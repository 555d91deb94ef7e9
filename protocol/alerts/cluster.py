"""Lists the problems that the replicated rows show, so that every node finds the same ones."""

from collections.abc import Sequence
from dataclasses import replace

from protocol import shell
from protocol.alerts.records import NodeReport, all_reports, all_sent
from protocol.alerts.reports import Stated, stated_by, without_commands
from protocol.alerts.values import NEAR_CAP_POINTS, Event, Inputs, Key, Problem, duration
from protocol.clock import age_ms
from protocol.gossip.members import RENTAL_EXPECTED_MS, Membership
from protocol.gossip.own_row import UNSENT_BYTES_MAX
from protocol.gossip.routine_rows import RECENT_MS, has_routine_rows
from protocol.multimap import grouped
from protocol.names import RESERVED_KIND, called, is_composite
from protocol.retention.survivors import is_covered
from protocol.streams.output import is_output
from protocol.streams.view import StreamView
from protocol.swim.claims import Standing
from protocol.swim.reconnection import REAP_MS
from protocol.values import Member, NodeId, Record, State

NAMED_MAX = 3  # artifacts in one message
RECOVERY_POINTS = 2.0  # more, so that a disk at the threshold causes one alert
QUOTA_SHARE, QUOTA_RECOVERY_SHARE = 0.9, 0.85
EXPIRY_SHARE = 6  # a certificate is renewed with a third of its life left, so with a sixth, renewals have long failed
AUTHORITY_MS = 180 * 86_400_000  # twice the life of a node's certificate
AUTHORITY = "the certificate authority"  # no node has this name
RESTART = "spore restart --now"  # the agent may hang
RISKS = "spore risk --cluster"
_OVERDUE = frozenset({Event.AT_RISK, Event.DATABASE_LAGGING, Event.WAL_FULL})  # the member row counts this data
_UNSENT = frozenset({Event.LEFT_UNSENT, Event.FILES_WAITING, Event.FILE_NOT_CAPTURED, Event.FILE_UNREADABLE})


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
    if view.backlog.can_read(record):
        return False
    holdings = ctx.catalog.holdings(record.digest)
    if any(is_answering(members, held.node) and members.maintains(held.node, held.store) for held in holdings):
        return False
    if view.copies_made(record):
        return not is_covered(view, record)
    writer = members.current_row(record.origin)
    kind = ctx.kind(record.name)
    may_be_batched = has_routine_rows(kind) and age_ms(record.hlc, ctx.now_ms) < RECENT_MS
    may_upload = writer is not None and members.is_alive(record.origin) and (writer.at_risk_count or may_be_batched)
    return not may_upload and not is_composite(record.name)


def answering_nodes(view: StreamView) -> frozenset[NodeId]:
    """Return the nodes whose copies rule out a version as a suspect."""
    return frozenset([view.ctx.node, *[node for node in view.members.alive if is_answering(view.members, node)]])


def is_quota_short(held_bytes: int, max_bytes: int | None, was_short: bool) -> bool:
    return max_bytes is not None and held_bytes >= max_bytes * (QUOTA_RECOVERY_SHARE if was_short else QUOTA_SHARE)


def is_expiring(not_before_seconds: int, not_after_seconds: int, now_ms: int) -> bool:
    return not_after_seconds - now_ms // 1000 < (not_after_seconds - not_before_seconds) // EXPIRY_SHARE


def first_issuer(members: Membership) -> NodeId:
    """Return a node that can change the configuration, and a live one if possible."""
    issuers = [name for name, host in members.ctx.fleet.hosts.items() if host.issuer]
    return min(issuers, key=lambda name: (not members.is_alive(name), name), default="")


class Survey:
    """The problems at one moment. The work grows with the number of recent nodes, and not with that of files."""

    def __init__(self, view: StreamView, inputs: Inputs) -> None:
        self._view = view
        self._members = view.members
        self.sent = all_sent(view.ctx)
        self.reports = all_reports(view.ctx)
        self.problems = grouped(inputs.own or (), lambda problem: problem.key)
        self.undecided: set[Key] = set()  # those of absent nodes, whose loss is no recovery
        self.last_problems: dict[NodeId, list[Problem]] = {}  # of the rentals that have gone within a day
        self._has_scanned = inputs.suspects is not None
        self.shown = [view.ctx.node]  # the nodes that users still see
        self._open = {key for key, last in self.sent.items() if last.is_open}
        alerted = {node for _, node in self._open}
        for stated in stated_by(view.ctx, (self._members.recent() | alerted) - {*self._members.removed}):
            self._check_certificate(stated)
            if stated.node != view.ctx.node or inputs.own is None:
                self._add_stated(stated)
        if view.ctx.host.ephemeral and (Event.REJECTED, view.ctx.node) in self.problems:
            self.undecided.update(self.sent)  # every node seems down to it, and the remedies would remove them
            return
        self.shown.extend(dict.fromkeys((*self._members.current(), *self.last_problems)))
        for node in self.shown:
            if self.is_rented(node):
                self._check_rental(node)
            elif node not in self._members.removed:
                self._check_host(node)
        self._check_copies(inputs.suspects or ())
        left_ms = inputs.authority_expires_ms - view.ctx.now_ms
        if inputs.authority_expires_ms and left_ms < AUTHORITY_MS:
            message = f"{AUTHORITY} {_expiry(left_ms)}"
            issuer = first_issuer(self._members)
            self._add(Problem(Event.CERTIFICATE_EXPIRING, "", message, "spore rotate", AUTHORITY, issuer, True))

    def listed(self) -> list[Problem]:
        return [problem for problems in self.problems.values() for problem in problems]

    def missing(self) -> set[NodeId]:
        """Return the nodes that are down and have a problem."""
        codes = (Event.NODE_DOWN, Event.LEFT_UNSENT, Event.NO_LIVE_COPY)
        nodes = {node for code, node in self.problems if code in codes}
        return {node for node in nodes if not self._members.is_alive(node) and self._members.is_expected(node)}

    def _add(self, problem: Problem) -> None:
        """Add a problem, unless its node has reported it with more details."""
        self.problems.setdefault(problem.key, [problem])

    def is_rented(self, node: NodeId) -> bool:
        """Whether a node is ephemeral or a guest."""
        return self._members.is_ephemeral(node) or node in self._members.guests

    def _add_stated(self, stated: Stated) -> None:
        members = self._members
        node = stated.node
        is_trusted = node in members.ctx.fleet.hosts and not self.is_rented(node)
        for problem in stated.problems:
            if problem.code is Event.NO_LIVE_COPY:  # the result of that node's search; the subject had the data
                if is_trusted and members.is_alive(node) and not self._has_scanned:
                    self._add(replace(problem, node=problem.subject, subject=""))
            elif members.is_alive(node):
                self._add(problem if is_trusted else without_commands(problem))
            else:
                self.undecided.add(problem.key)
                if problem.code is not Event.FILES_UNPROTECTED and self._has_gone_recently(stated):
                    self.last_problems.setdefault(node, []).append(without_commands(problem))

    def _has_gone_recently(self, stated: Stated) -> bool:
        row = self._members.row(stated.node)
        if row is None or not self.is_rented(stated.node):
            return False
        return age_ms(max(row.seq, stated.stamp), self._view.ctx.now_ms) < RENTAL_EXPECTED_MS

    def _check_rental(self, node: NodeId) -> None:
        """Check a rental. One that is killed at work loses its last seconds, which is no problem."""
        members = self._members
        row = members.row(node)
        if row is None or members.is_alive(node):
            return
        unsent = [problem for problem in self.last_problems.get(node, ()) if problem.code in _UNSENT]
        was_overdue = any((code, node) in self.undecided for code in _OVERDUE)
        if unsent:
            is_final = unsent[0].code is Event.LEFT_UNSENT
            cause = unsent[0].message if is_final else f"{node} is gone with unsent data; {unsent[0].message}"
            code, is_warning = Event.LEFT_UNSENT, False
        elif members.is_expected(node) and (was_overdue or row.at_risk_bytes > UNSENT_BYTES_MAX):
            cause = f"{node} is down, and had unsent data"
            code, is_warning = Event.NODE_DOWN, not was_overdue
        else:
            return
        message = f"{cause}; start its agent if its disk exists, or else remove it"
        remedy = shell.command("spore", "remove", node, "--keep-token")
        self._add(Problem(code, node, message, remedy, "", first_issuer(members), is_warning))

    def _check_certificate(self, stated: Stated) -> None:
        node = stated.node
        if stated.expires_seconds is None:
            return
        if self.is_rented(node) and not self._members.is_alive(node):  # it is gone, or its certificate has expired
            self.undecided.add((Event.CERTIFICATE_EXPIRING, node))
            return
        when = _expiry(stated.expires_seconds * 1000 - self._view.ctx.now_ms)
        message = f"the certificate of {node} {when}; its renewal needs a running issuer"
        self._add(Problem(Event.CERTIFICATE_EXPIRING, node, message, "spore renew", is_warning=True))

    def _check_host(self, node: NodeId) -> None:
        """Check a persistent node. A suspected one that still has a session is probably only slow."""
        members = self._members
        is_alive = members.is_alive(node)
        is_slow = is_alive and members.is_connected(node)
        if not (is_answering(members, node) or is_slow):
            remove = shell.command("spore", "remove", node)
            message = f"{node} is down or cannot be reached; start its agent; if it is lost for good, run `{remove}`"
            self._add(Problem(Event.NODE_DOWN, node, message, RESTART))
        row = members.current_row(node)
        if row is None or row.excluded:
            return
        report = self.reports.get(node, NodeReport())
        if report.root_alert:
            has_all_data = "only copy" not in report.root_alert  # the record has no field for the severity
            cause = report.root_alert.partition("`")[0]  # any member can write this record
            self._add(Problem(Event.ROOT_CHANGED, node, cause, RISKS, is_warning=has_all_data))
        if not is_alive:
            self.undecided |= {(Event.HOLDER_FULL, node), (Event.DISK_FAILING, node)}
        elif row.failed:
            self._add(Problem(Event.DISK_FAILING, node, f"the disk of {node} fails; repair it first", "spore restart"))
        elif self.problems.keys().isdisjoint({(Event.DRAINED, node), (Event.DISK_FAILING, node)}):
            self._check_space(row, report)

    def _check_space(self, row: Member, report: NodeReport) -> None:
        node = row.node
        cap_percent = self._view.ctx.fleet.routing_for(node).disk_cap_percent
        used_percent = 100 * row.used_bytes / max(1, row.capacity_bytes)
        usage = f"its disk is {used_percent:.0f}% full, and the cap for replicas is {cap_percent:g}%"
        was_full = (Event.HOLDER_FULL, node) in self._open
        if not row.accepting:
            message = f"{node} accepts no replicas, because it is full or drained: {usage}"
        elif report.is_quota_short:
            message = f"{node} is nearly full: its replicas are close to max_bytes"
        elif used_percent >= cap_percent - NEAR_CAP_POINTS - RECOVERY_POINTS * was_full:
            message = f"{node} is nearly full: {usage}; free space, or raise max_disk_usage_percent"
        else:
            return
        self._add(Problem(Event.HOLDER_FULL, node, message, "spore du", is_warning=row.accepting))

    def _check_copies(self, suspects: Sequence[Record]) -> None:
        """Add one problem for each node whose return would restore data. `suspects` may have no copy."""
        view = self._view
        names: dict[NodeId, dict[str, Record]] = {}
        for record in suspects:
            if has_no_live_copy(view, record):
                holders = [holding.node for holding in view.ctx.catalog.holdings(record.digest)]
                node = min(holders or [record.origin], key=lambda each: (view.members.is_ephemeral(each), each))
                names.setdefault(node, {})[called(record.name)] = record
        for node, lost in sorted(names.items()):
            self._add(self._loss(node, lost))

    def _may_return(self, node: NodeId) -> bool:
        members = self._members
        if node in members.removed or is_answering(members, node):
            return False
        if node in members.guests or members.row(node) is None:
            return not members.is_absent_since(node, members.ctx.now_ms - REAP_MS)
        return node not in members.gone

    def _loss(self, node: NodeId, lost: dict[str, Record]) -> Problem:
        names = sorted(lost)
        listed = ", ".join([name[:120] for name in names[:NAMED_MAX]]) + " and more" * (len(names) > NAMED_MAX)
        listed = listed.replace("`", "'")  # a guest chooses its files' names, and backticks mark a command
        why = "no longer has the data" if is_answering(self._members, node) else "had the data, and is down"
        message = f"there is no live copy of {listed}: {node} {why}"
        if self._may_return(node):
            return Problem(Event.NO_LIVE_COPY, node, message, RESTART, names[0])
        record = lost[names[0]]
        words = ["spore", "rm", names[0]]
        versions = self._view.ctx.versions(record.name)
        if any(other.state is State.LIVE and other.digest != record.digest for other in versions):
            words += ["--version", record.digest.hex()[:16]]  # the earlier versions stay
        is_one_artifact = not is_composite(record.name) and set(names[0]).isdisjoint("*?[")
        remedy = shell.command(*words) if is_one_artifact else RISKS
        message += "; if that disk is gone, give the data up"
        return Problem(Event.NO_LIVE_COPY, node, message, remedy, names[0], first_issuer(self._members))


def _expiry(left_ms: int) -> str:
    return f"expires in {duration(left_ms)}" if left_ms > 0 else "has expired"
