"""Observes the cluster for alerts, and sends them if this node's own settings name a receiver."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from node.agent.alerts.delivery import deliver
from node.agent.alerts.payload import notice_of_test, payload_of
from node.agent.alerts.settings import AlertSettingsError, Settings, load_settings
from node.agent.health.health import Health
from node.agent.recovery.absent_content import AbsentContent
from node.base.host.unix_time import unix_ms
from node.base.ipc.errors import ApiError
from node.context import procedures
from node.context.polling import next_poll
from node.peers.pki.certificates import describe_ca
from node.peers.pki.rotation import known_authorities, renewed_name
from protocol.alerts import cluster
from protocol.alerts.monitor import Monitor
from protocol.alerts.records import EXPIRES, Role
from protocol.alerts.sender import POLL_MS, Failure, Sender
from protocol.alerts.values import Notice
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, reason_of
from protocol.events import Declare
from protocol.names import RESERVED_KIND
from protocol.run_states import RUNNING
from protocol.values import Record
from protocol.verdict import Verdict

if TYPE_CHECKING:
    from node.agent.runs.monitor import RunMonitor
    from node.base.ipc.json_types.nodes import AlertList, AlertRow, AlertSenderRow
    from node.context.context import AgentContext

SETTINGS_SECONDS = 5.0  # between readings of the settings and of the certificate's dates
POLL_SHARE, POLL_SECONDS_MAX = 50, 5.0  # observing thousands of runs takes at most 1/50 of the time
SCAN_SECONDS, SCAN_SHARE = 5.0, 100  # likewise for the search for data without a copy, while no node comes or goes
HOST_SCAN_SHARE = 1_000  # on an issuer that sends no alerts
SUSPECTS_MAX = 500  # each is checked in every poll
VERDICT_SECONDS = 0.25  # for one commit; a final flush reserves at least 0.3 s for its exit
FLUSH_SECONDS = 20.0  # three attempts


class Alerts:
    """Call `start` once the core exists."""

    def __init__(self, context: AgentContext, runs: RunMonitor, absent: AbsentContent, health: Health) -> None:
        self._health = health
        self._absent = absent
        self._context, self._runs = context, runs
        self._inputs = health.inputs
        self._settings = Settings()
        self._settings_error = NO_REASON
        self._turn = asyncio.Lock()  # one procedure of the sender at a time
        self._has_tasks = False
        self._is_scanning = False
        self._flushes = 0

    def start(self) -> None:
        context, view = self._context, self._context.core.streams
        self._monitor = Monitor(view, self._inputs, self._runs)
        self._sender = Sender(view, procedures.AgentTimer(context), self._inputs, self._monitor)
        context.spawn_persistent(self._follow_settings, permanent="periodic: alerts")
        context.spawn_persistent(self._follow_models, permanent="periodic: report_models")

    # --- requests ---

    async def current(self) -> AlertList:
        """List the current problems, and the nodes that send alerts."""
        monitor, members = self._monitor, self._context.core.members
        await self._runs.recent_in_turns()  # or the monitor describes them all at once
        monitor.refresh()
        alerts: list[AlertRow] = [
            {
                "event": str(alert.event),
                "subject": alert.subject,
                "run": alert.run,
                "severity": alert.severity,
                "message": alert.message,
                "sent": alert.key in monitor.sent and alert.occurrence in monitor.sent[alert.key].occurrences,
            }
            for alert in monitor.problems()
        ]
        senders: list[AlertSenderRow] = [
            {"node": node, "state": str(report.role) if members.is_alive(node) else "down"}
            for node, report in sorted(monitor.reports.items())
            if report.role is not Role.OFF and node not in members.removed
        ]
        return {"alerts": alerts, "senders": senders, "why": self._settings_error or _reason(self._sender.failure)}

    async def send_test(self) -> Reason:
        """Send a test with the settings as they are now. Returns why that failed, or ""."""
        await self._read_settings()
        if self._settings_error:
            return self._settings_error
        if not self._sender.is_active():
            return Reason(Code.INVALID_CONFIG, "only a persistent node with `to` in its alerts.yaml sends alerts")
        failure = await self._deliver(notice_of_test(time.time()))
        if failure is None:
            self._sender.retry_now()
        return _reason(failure)

    @property
    def is_flushing(self) -> bool:
        return self._flushes > 0

    @contextmanager
    def delaying_exit(self) -> Iterator[None]:
        """Keep a preempted agent from exiting between the end of a run and its `flush`."""
        self._flushes += 1
        try:
            yield
        finally:
            self._flushes -= 1

    async def flush(self, run: str) -> str:
        """On a node without peers, send the alerts of a run that has just ended. Returns why that failed, or ""."""
        if not (self._sender.is_active() and self._context.core.backlog.is_alone):
            return ""
        self._sender.retry_now()
        try:
            async with asyncio.timeout(FLUSH_SECONDS):
                while await self._step() or self._sender.undelivered or self._is_running(run):  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
        except TimeoutError:
            failure = self._sender.failure
            return f"an alert was not delivered: {failure.why}" if failure else ""
        return ""

    async def publish_verdict(self, verdict: Verdict) -> None:
        """Tell the other nodes what a player leaves behind, because its own log is lost with its machine."""
        self._health.conclude(verdict)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._publish_conditions(), VERDICT_SECONDS)

    def _is_running(self, run: str) -> bool:
        return any(each.name == run and each.state == RUNNING for each in self._runs.recent())

    # --- the settings ---

    async def _follow_settings(self) -> None:
        context = self._context
        while True:
            self._inputs.root_alert = self._absent.alert
            await self._read_settings()
            if context.core.ctx.routing.max_bytes is not None:
                self._inputs.held_bytes = (await context.space_state()).held_bytes
            await self._health.refresh()
            self._start_scan()
            async with self._turn:
                await self._publish_conditions()
                await self._publish()
            await next_poll(SETTINGS_SECONDS)

    async def _follow_models(self) -> None:
        """Report a new model as soon as it has arrived, because `spore wait --players` waits for that."""
        players = self._health.players
        while await players.models.changed.wait():
            players.models.changed.clear()
            if await players.is_player(self._context.node):
                await players.models.await_delivery()
                async with self._turn:
                    await self._publish_conditions()

    async def _read_settings(self) -> None:
        context = self._context
        try:
            settings = await asyncio.to_thread(load_settings, context.directory)
        except AlertSettingsError as error:
            if str(error) != self._settings_error:
                context.report(Report("error", "alerts_invalid", f"the alert settings are not applied: {error}"))
            self._settings_error = reason_of(error)
            return
        if settings != self._settings:
            self._sender.retry_now()
        self._settings, self._settings_error = settings, NO_REASON
        self._inputs.thresholds, self._inputs.sends = settings.thresholds, bool(settings.to)
        if self._sender.is_active() and not self._has_tasks:  # most nodes never need it
            self._has_tasks = True
            context.spawn_persistent(self._send, permanent="periodic: send_alerts")

    def _start_scan(self) -> None:
        if not self._is_scanning and self._should_scan():
            self._is_scanning = True
            self._context.spawn_persistent(self._scan)

    def _should_scan(self) -> bool:
        """Whether to search for data without a live copy. The other nodes get the result in this node's report."""
        context = self._context
        is_issuer = context.core.ctx.host.issuer and not context.core.backlog.is_alone
        has_settled = time.monotonic() - context.started > SETTINGS_SECONDS  # all peers are down at first
        return self._sender.is_active() or (is_issuer and has_settled)

    async def _publish_conditions(self) -> None:
        """Tell the other nodes of this node's problems. A healthy node writes no record."""
        context, identity = self._context, self._context.contexts.identity
        self._inputs.authority_expires_ms = 1000 * describe_ca(identity.authority_pem).not_after
        facts, name = identity.facts, renewed_name(context.node)
        is_expiring = cluster.is_expiring(facts.not_before, facts.not_after, unix_ms())
        known = context.core.ctx.current(name)
        stated = {key: value for key, value in known.meta if key != "authorities" and value} if known else {}
        fields = self._health.report()
        if is_expiring:
            fields[EXPIRES] = facts.not_after
        if fields != stated:
            meta = (("authorities", known_authorities(identity)), *fields.items())
            with suppress(ApiError):  # the next call tries again
                await procedures.declare(context, Declare(0, name, meta))

    # --- sending ---

    async def _send(self) -> None:
        while True:
            began = time.thread_time()
            await self._runs.recent_in_turns()
            if not await self._step():
                busy_seconds = time.thread_time() - began
                await asyncio.sleep(min(POLL_SECONDS_MAX, max(POLL_MS / 1000, POLL_SHARE * busy_seconds)))

    async def _step(self) -> bool:
        """Deliver the next notice that is due, and return whether there was one."""
        async with self._turn:
            notice = await procedures.execute(self._context, self._sender.poll())
            if notice is None:
                return False
            failure, before = await self._deliver(notice), self._sender.failure
            self._sender.conclude(notice, failure)
            what = f"{'the recovery from ' * notice.is_recovery}{notice.alert.event} of {notice.alert.subject}"
            if failure is None:
                self._context.report(Report("info", "alert_sent", f"{what} was sent"))
            elif before is None or before.why != failure.why:
                self._context.report(Report("warning", "alert_failed", f"{what} will be retried: {failure.why}"))
            await self._publish()
            return True

    async def _deliver(self, notice: Notice) -> Failure | None:
        context = self._context
        payload = payload_of(self._settings, notice, context.fleet.cluster, context.node, time.time())
        return await deliver(self._settings, payload)

    async def _publish(self) -> None:
        with suppress(ApiError):  # a node whose disk is full still sends
            await procedures.execute(self._context, self._sender.publish())

    async def _scan(self) -> None:
        """Search the manifest for versions without a live copy: now and then, and whenever a node comes or goes.

        The second kind of search skips the pages that persistent nodes hold, unless one of those nodes has gone.
        """
        core = self._context.core
        persistent = frozenset[str]()
        scanned_with = (persistent, 0)
        due = 0.0
        held_pages: dict[int, int] = {}
        while self._should_scan():
            alive = cluster.answering_nodes(core.streams)
            nodes = (alive, len(core.members.alive))  # a suspect's death changes only the count
            began = time.monotonic()
            is_complete = began >= due or not persistent <= alive
            if is_complete or nodes != scanned_with or self._has_recovered():
                scanned_with = nodes
                persistent = frozenset(node for node in alive if not core.members.is_ephemeral(node))
                if is_complete:
                    held_pages.clear()
                self._inputs.suspects = await self._without_copies(alive, persistent, held_pages)
                if is_complete:
                    share = SCAN_SHARE if self._sender.is_active() else HOST_SCAN_SHARE
                    due = time.monotonic() + max(SCAN_SECONDS, share * (time.monotonic() - began))
            await asyncio.sleep(POLL_MS / 1000 if self._sender.is_active() else SCAN_SECONDS)
        self._inputs.suspects = None
        self._is_scanning = False

    def _has_recovered(self) -> bool:
        """Whether a full list of suspects is out of date, so that others may have to take their place."""
        suspects, view = self._inputs.suspects or (), self._context.core.streams
        return len(suspects) >= SUSPECTS_MAX and not cluster.has_no_live_copy(view, suspects[0])

    async def _without_copies(
        self, alive: frozenset[str], persistent: frozenset[str], held_pages: dict[int, int]
    ) -> list[Record]:
        """Return the suspects. `held_pages` maps the cursor of each page that `persistent` hold to the next one."""
        context, suspects = self._context, list[Record]()
        after: int | None = 0
        while after is not None and len(suspects) < SUSPECTS_MAX:
            first = after
            if first in held_pages:
                after = held_pages[first]
                continue
            page, after = await context.manifest.queries.held_by_few(first, persistent, 0, 0)
            if any(listed.record.kind != RESERVED_KIND for listed in page):
                page, after = await context.manifest.queries.held_by_few(first, alive, 0, 0)
            elif after is not None:
                held_pages[first] = after
            for listed in page:
                record = listed.record
                if record.kind != RESERVED_KIND and len(suspects) < SUSPECTS_MAX:
                    if cluster.has_no_live_copy(context.core.streams, record):
                        suspects.append(record)
                    await asyncio.sleep(0)
        return suspects


def _reason(failure: Failure | None) -> Reason:
    return NO_REASON if failure is None else Reason(Code.IO_ERROR, failure.why)
