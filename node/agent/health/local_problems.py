"""Finds the problems that only this node can see. Every finder runs every few seconds, so it must not read the root."""

import glob
import json
import os
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from statistics import median_high, median_low
from typing import Any

from node.agent.delivery.causes import command_for
from node.agent.delivery.monitor import DeliveryMonitor
from node.agent.enrollment.admission_status import rejection_reason
from node.agent.enrollment.configuration import DIFFERS
from node.agent.enrollment.enrollment import Enrollment
from node.agent.health.database_lags import DatabaseLags
from node.agent.health.unreadable_files import UnreadableFiles
from node.agent.recovery.absent_content import AbsentContent
from node.agent.runs.monitor import RunMonitor
from node.agent.transfers.rate_limits import Limits
from node.backup.scheduler import BackupScheduler
from node.capture.live.files import LiveFiles
from node.capture.watch.service import Watches
from node.context.context import AgentContext
from node.ingest.root import vacancies
from node.ingest.root.unprotected import EXTERNAL_LINK, NO_KIND, Group
from protocol import shell
from protocol.alerts.cluster import first_issuer
from protocol.alerts.reports import DETAILS
from protocol.alerts.values import Event, Inputs, Problem, duration
from protocol.clock import FUTURE_MS_MAX
from protocol.copies import possible_copies
from protocol.errors import Code, Limit, Reason
from protocol.fleet import LIVE
from protocol.names import InvalidNameError, called
from protocol.placement.backup import FAILED
from protocol.placement.ranking import wanted_by_role
from protocol.shared_roots.group import name_under

SLOW_BYTES_PER_MS = 1_000  # an upload gets the time that it needs at this rate
UPLOAD_MS_MAX = 900_000
NAMED_MAX = 5  # files in one command
SAFE_MTU = "1280"  # the least that IPv6 allows, so tunnels carry it (RFC 8200, section 5)
WAL_SECONDS = 10.0  # a burst of small files fills the log briefly
CLOCK_MS_MAX = 2_000  # any time service does better


class Readings:
    """The facts that `Health` gathers for the finders."""

    def __init__(self) -> None:
        self.inputs = Inputs()
        self.notices: Callable[[], Mapping[str, Any]] = dict  # the daemon's preemption status
        self.unreadable: dict[str, Reason] = {}
        self.shortage: Problem | None = None
        self.misfits: list[Problem] = []  # the saves that will not fit


class Examined(AgentContext):
    """The parts of an agent that the finders read."""

    absent_content: AbsentContent
    database_lags: DatabaseLags
    delivery_monitor: DeliveryMonitor
    enrollment: Enrollment
    external: BackupScheduler
    limits: Limits
    live: LiveFiles
    run_monitor: RunMonitor
    unreadable: UnreadableFiles
    watches: Watches
    health: Readings

    @abstractmethod
    def not_applied(self) -> list[str]:
        """List the settings that are not in effect."""

    @property
    def unprotected_groups(self) -> list[Group]:
        """The unprotected files in the root, as of the last scan."""
        watcher = self.ingestor.watcher
        return watcher.unprotected.groups if watcher else []


def _agent(agent: Examined) -> Iterator[Problem]:
    node = agent.node
    if why := rejection_reason(agent):
        yield Problem(Event.REJECTED, node, f"the agent is rejected by the cluster: {why}", "spore restart")
    for guest, rejection in agent.core.guests.rejected.items():
        if not agent.core.members.is_alive(guest):
            message = f"the agent's sessions are refused by {node}: {rejection.why}"
            yield Problem(Event.REJECTED, guest, message, "spore restart", is_warning=True)
    for task in agent.not_running():
        yield Problem(Event.TASK_STOPPED, node, f"{task} stopped unexpectedly", "spore restart", task)
    for source, why in agent.health.notices().get("blind", {}).items():
        message = f"preemption notices from {source} cannot be read: {why}"
        yield Problem(Event.NOTICES_UNREADABLE, node, message, "spore logs", source, is_warning=True)


def _config(agent: Examined) -> Iterator[Problem]:
    facts = agent.enrollment.configuration.facts()
    issuer = first_issuer(agent.core.members)
    for alarm in facts["alarms"]:
        if alarm.startswith(DIFFERS):
            yield Problem(Event.CONFIG_DIFFERS, "", alarm, "spore config apply", remedy_node=issuer)
        else:
            yield Problem(Event.CONFIG_NOT_APPLIED, agent.node, alarm, "spore config apply", "", issuer, True)
    for message in agent.not_applied():
        yield Problem(Event.CONFIG_NOT_APPLIED, agent.node, message, "spore restart", is_warning=True)
    for peer, message in agent.core.root_peers.contradictions().items():
        yield Problem(Event.CONFIG_NOT_APPLIED, agent.node, message, "spore config edit", peer, issuer, True)


def _root(agent: Examined) -> Iterator[Problem]:
    if vacancies.is_undoable(agent.manifest.fact(vacancies.SUSPECT_FACT), agent.now_ms()):
        message = (
            "deletions may have spread before this root was emptied or lost its store; restore the files with "
            f"`spore undelete` within 24 hours of their deletion, and then run `{agent.absent_content.remedy}`"
        )
        yield Problem(Event.ROOT_CHANGED, agent.node, message, "spore undelete --list", "deletions")
    if alert := agent.absent_content.alert:
        remedy = agent.absent_content.remedy if agent.absent_content.remedy in alert else "spore risk --cluster"
        yield Problem(Event.ROOT_CHANGED, agent.node, alert, remedy, is_warning=alert.code != Code.LOST)


def _disk(agent: Examined) -> Iterator[Problem]:
    core = agent.core
    trouble = agent.store_trouble()
    if trouble or not core.acceptance.healthy:
        message = f"the disk fails: {trouble or 'a write failed'}; repair it first"
        yield Problem(Event.DISK_FAILING, agent.node, message, "spore restart")
    elif core.drain.active and not core.drain.safe:
        message = "the agent is draining; it accepts no replicas, and must not be stopped yet"
        yield Problem(Event.DRAINED, agent.node, message, "spore status", is_warning=True)
    elif core.drain.active:
        message = "the agent is drained and accepts no replicas"
        yield Problem(Event.DRAINED, agent.node, message, "spore drain --undo", is_warning=True)
    elif shortage := agent.health.shortage:
        yield shortage
    if agent.committer.waits_seconds() > WAL_SECONDS:
        yield Problem(Event.WAL_FULL, agent.node, "the WAL is full, and new files are waiting", "spore flush")


def _delivery(agent: Examined) -> Iterator[Problem]:
    node = agent.node
    for gap in agent.delivery_monitor.stuck():
        message = f"{gap.path} is {gap.state}: {gap.why}"
        if gap.why.code is Code.DISK_FULL and (shortage := agent.health.shortage):
            yield Problem(Event.NOT_DELIVERED, node, message, shortage.remedy, gap.path, shortage.remedy_node)
            continue
        is_users_choice = gap.why.code is Code.CONFLICT and not agent.fleet.is_for_replicas(gap.path)
        remedy = command_for(gap.why, gap.name, agent.store.root / gap.path)
        yield Problem(Event.NOT_DELIVERED, node, message, remedy, gap.path, is_warning=is_users_choice)


def _stranded(agent: Examined) -> Iterator[Problem]:
    """Find the artifacts that only a bucket has. That is a warning unless a running node wants their kind."""
    for storage, uploads in agent.external.buckets.each.items():
        if records := uploads.survey.stranded():
            roles = {member.role for member in (agent.core.members.own, *agent.core.members.alive.values())}
            kinds = filter(None, (agent.fleet.kind(record.kind) for record in records))
            is_wanted = any(wanted_by_role(kind, role) for kind in kinds for role in roles)
            message = f"{storage.url} has data that no running node has, such as {called(records[0].name)}"
            remedy = shell.command("spore", "adopt", storage.url)
            yield Problem(Event.NOT_DELIVERED, agent.node, message, remedy, storage.url, is_warning=not is_wanted)


def _extra_files(agent: Examined) -> Iterator[Problem]:
    for file in agent.delivery_monitor.extra():
        message = f"{file['path']} should be gone: {file['why']}"
        move = shell.command("mv", "-v", agent.store.root / file["path"])  # it may have a user's changes
        create = shell.command("mktemp", "-d", agent.directory.absolute() / "extra.XXXXXX")
        remedy = f'{move} "$({create})"'
        yield Problem(Event.EXTRA_FILE, agent.node, message, remedy, file["path"], is_warning=not file["name"])


def _copies(agent: Examined) -> Iterator[Problem]:
    """Find the data that has waited too long for its copies. A busy node always has some that is on its way."""
    ctx = agent.core.ctx
    if lag := agent.database_lags.alert_text():
        message = f"commits are not durable after a minute, in {lag}"
        yield Problem(Event.DATABASE_LAGGING, agent.node, message, "spore flush")
    if ctx.only_copy:
        return
    needed = ctx.policy_copies(None, agent.node)
    possible = possible_copies(ctx.fleet, agent.core.members.holders(), agent.node, "")
    if possible < needed and not agent.external.storages:
        message = f"each artifact needs copies on {needed} other nodes, but the cluster has {possible}"
        yield Problem(Event.TOO_FEW_HOLDERS, agent.node, message, "spore invite", "", first_issuer(agent.core.members))
    backlog = [each for each in agent.core.backlog.own_open() if each.knowing is not None or each.withheld]
    upload_ms = min(UPLOAD_MS_MAX, sum(pending.record.size for pending in backlog) // SLOW_BYTES_PER_MS)
    due_ms = agent.now_ms() - agent.health.inputs.thresholds.not_durable_ms - upload_ms
    late = [pending for pending in backlog if pending.since_ms < due_ms]
    repair_due_ms = due_ms - UPLOAD_MS_MAX  # repairs, also of other nodes' data, yield to new data
    late += [pending for pending in agent.core.backlog.open.values() if pending.since_ms < repair_due_ms]
    if any(possible >= needed or not agent.external.buckets.covers(pending.record) for pending in late):
        quotas = (why for pending in late for _, why in pending.refused.values() if why.limit is Limit.QUOTA)
        cause = next(quotas, "its copies are overdue").partition(";")[0]  # members show no command of a guest
        message = f"data is at risk, because {cause}; `spore risk` there says why"
        yield Problem(Event.AT_RISK, agent.node, message, "spore flush")


def _as_root(*words: str | int) -> str:
    sudo = ["sudo"] if os.geteuid() else []
    return shell.command(*sudo, *words)


def _unreadable(agent: Examined) -> Iterator[Problem]:
    for path, why in agent.health.unreadable.items():
        group = _as_root("chgrp", "-R", os.getegid(), path)
        mode = _as_root("chmod", "-R", "ug+rX", path)
        yield Problem(Event.FILE_UNREADABLE, agent.node, f"{path} {why}", f"{group} && {mode}", path)


def _not_captured(agent: Examined) -> Iterator[Problem]:
    """Find the files that a kind or a watch covers, and that waiting will not protect."""
    for group in (*agent.unprotected_groups, *agent.watches.unprotected()):
        if group.remedy:
            yield Problem(
                Event.FILE_NOT_CAPTURED, agent.node, f"{group.example} {group.why}", group.remedy, group.example
            )
        elif group.reason in ("link", "refused") and group.why != EXTERNAL_LINK:
            message = f"{group.example} is not protected: {group.why}"
            yield Problem(Event.FILE_NOT_CAPTURED, agent.node, message, "spore risk --unprotected", group.example)
    for name, why in agent.ingestor.databases.troubles().items():
        yield Problem(Event.FILE_NOT_CAPTURED, agent.node, f"{name} gets no snapshot: {why}", "spore flush", name)


def _out_of_scope(agent: Examined) -> Iterator[Problem]:
    """Find the files that a guest's token does not cover, as after a new kind. They only seem to be waiting."""
    for group in agent.unprotected_groups:
        path = group.example
        kind = agent.fleet.kind_of_artifact(path)
        if kind is None or group.why == NO_KIND:
            continue
        with suppress(InvalidNameError):  # `_not_captured` reports that
            if agent.core.ctx.scope_refusal(name_under(agent.node, kind, path)):
                message = f"the guest's token does not cover the kind {kind.name}, so {path} is not sent"
                yield Problem(Event.FILE_NOT_CAPTURED, agent.node, f"{message}; join with a new token", DETAILS, path)


def _unprotected(agent: Examined) -> Iterator[Problem]:
    """Find the files of no kind. A directory of them may mean a mistyped kind, so only single files are dismissed.

    They are a warning, because any stray file would otherwise fail every node's check. `spore safe` still says no.
    """
    problem = partial(Problem, Event.FILES_UNPROTECTED, agent.node, is_warning=True)
    single = []
    for group in agent.unprotected_groups:
        path = group.example
        if group.why in (NO_KIND, EXTERNAL_LINK) and group.files == 1:
            single.append(path)
        elif group.why in (NO_KIND, EXTERNAL_LINK):
            message = f"{path} and others are not protected: {group.why}; add them to a kind, or to ignore_files"
            yield problem(message, "spore risk --unprotected", path)
        elif group.reason == "no kind":  # a checkout that git cannot read
            remedy = shell.command("git", "-C", (agent.store.root / path).parent, "status")
            yield problem(f"{path} {group.why}", remedy, path)
    if named := sorted(single)[:NAMED_MAX]:
        message = f"no kind protects {', '.join(named)}; add one, or accept the loss with this command"
        yield problem(message, _ignore_command(agent, named), named[0], first_issuer(agent.core.members))


def _ignore_command(agent: Examined, paths: list[str]) -> str:
    patterns = [*agent.routing.ignore_files, *map(glob.escape, paths)]
    section = f"hosts.{agent.node}" if "ignore_files" in agent.host.overrides else "sync_routing"
    return shell.command("spore", "config", "set", f"{section}.ignore_files", json.dumps(patterns, ensure_ascii=False))


def _backups(agent: Examined) -> Iterator[Problem]:
    """Find the backups whose last attempt failed, and the live buckets that no node reaches."""
    for storage, backup in zip(agent.external.storages, agent.external.facts(), strict=True):
        last = backup["last"]
        if last is None:
            continue
        node = last["node"]
        is_live = backup["schedule"] == LIVE
        has_failed = last["state"] == FAILED and last["for"] != backup["done_for"]
        if has_failed and is_live:  # all nodes fail then, and one report is enough
            node = min(agent.external.eligible(storage), default=node)
        has_failed_uploads = is_live and backup.get("why") and not last["why"]
        if has_failed or has_failed_uploads:
            message = f"the backup to {storage.name} fails: {last['why'] or backup.get('why')}; repair that first"
            yield Problem(Event.BACKUP_FAILING, node, message, "spore flush", storage.name)


def _links(agent: Examined) -> Iterator[Problem]:
    """Find the black holes. One end's MTU limits both directions, because TCP announces it (RFC 9293, 3.7.1)."""
    for peer, source in sorted(agent.sessions.black_holes.sources.items()):
        message = f"the link to {peer} drops large packets; lower the MTU at one end, also in its network configuration"
        lookup = shell.command("ip", "-o", "address", "show", "to", source)  # the agent's unit forbids netlink sockets
        change = _as_root("ip", "link", "set", "mtu", SAFE_MTU, "dev")
        remedy = f"{change} $({lookup} | cut -d' ' -f2)"
        yield Problem(Event.LINK_BROKEN, agent.node, message, remedy, peer)


def _clock(agent: Examined) -> Iterator[Problem]:
    """Find that this node's clock differs from those of most persistent peers. In a pair, both report it.

    Beyond `FUTURE_MS_MAX`, the logical clocks no longer follow each other. A rental reports no smaller difference.
    A guest has a limit of its own, at which it is rejected.
    """
    ctx = agent.core.ctx
    members = agent.core.members
    persistent = [
        each for each in agent.sessions.facts() if not (members.is_ephemeral(each.peer) or each.peer in members.guests)
    ]
    leads_ms = [each.clock_lead_ms or 0 for each in persistent] or [0]  # None until a peer has stated its time
    lead_ms = min(median_low(leads_ms), median_high(leads_ms), key=abs)
    offset_ms = abs(lead_ms)
    if offset_ms > (FUTURE_MS_MAX if ctx.host.ephemeral else CLOCK_MS_MAX):
        direction = "behind" if lead_ms > 0 else "ahead of"
        message = f"the clock is {duration(offset_ms)} {direction} those of most peers"
        remedy = _as_root("timedatectl", "set-ntp", "true")
        is_warning = offset_ms <= FUTURE_MS_MAX or ctx.scope is not None
        yield Problem(Event.CLOCK_DIFFERS, agent.node, message, remedy, is_warning=is_warning)


def _saves(agent: Examined) -> Iterator[Problem]:
    yield from agent.health.misfits


FINDERS = (
    _agent,
    _links,
    _clock,
    _saves,
    _config,
    _root,
    _disk,
    _delivery,
    _stranded,
    _extra_files,
    _copies,
    _unreadable,
    _out_of_scope,
    _not_captured,
    _unprotected,
    _backups,
)
