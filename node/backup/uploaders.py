"""Tracks which nodes upload to one bucket from their status records, and publishes this node's record."""

import time
from dataclasses import replace
from typing import TYPE_CHECKING

from protocol import events as e
from protocol.fleet import ExternalStorage, Host
from protocol.placement.backup import RUNNING, Attempt, Uploader, Uploaders, attempt_of, can_upload, key_of, record_name
from protocol.placement.prices import Site, price, site_of
from protocol.values import NodeId, Record

if TYPE_CHECKING:
    from node.context.context import AgentContext

PUBLISH_SECONDS = 60.0  # between records that only update counters, because each reaches every node


class UploaderSet:
    """Tracks which nodes can upload to one continuously backed-up bucket. `refresh` updates the attributes."""

    def __init__(self, context: AgentContext, storage: ExternalStorage, site: Site) -> None:
        self._context, self._key, self._site = context, key_of(storage), site
        self.prefix = record_name(self._key, "")
        self.attempts: dict[NodeId, Attempt] = {}  # of the other live nodes
        self.uploaders = Uploaders(())
        self.able: list[Uploader] = []
        self._cached: dict[NodeId, Attempt | None] = {}  # cache, bounded by the members
        self._published: Attempt | None = None

    def on_record(self, record: Record) -> None:
        self._cached.pop(record.name.removeprefix(self.prefix), None)

    def refresh(self, reaches: bool) -> bool:
        """Recompute which nodes can upload (this one if `reaches` is true). Return whether a peer dropped out."""
        context, members = self._context, self._context.core.members
        cached = self._cached
        self._cached = {node: cached[node] if node in cached else self._read(node) for node in members.alive}
        self.attempts = {node: attempt for node, attempt in self._cached.items() if attempt is not None}
        rows = [members.alive[node] for node, attempt in self.attempts.items() if can_upload(attempt)]
        rows += [members.own] * reaches
        able = [Uploader(row.node, self.price(row.node), row.ephemeral or row.excluded) for row in rows]
        lost = {each.node for each in self.able}.difference([context.node], (each.node for each in able))
        if able != self.able:
            self.able, self.uploaders = able, Uploaders(able)
        return bool(lost)

    def price(self, node: NodeId) -> float | None:
        return price_of(self._context, node, self._site)

    def uploaders_of(self, record: Record) -> list[NodeId]:
        """Return the nodes that should upload a version. If no copy is recorded yet, assume its origin has one."""
        holders = [holding.node for holding in self._context.manifest.holdings(record.digest)]
        return self.uploaders.of(record, holders or [record.origin])

    def publish(self, attempt: Attempt) -> None:
        """Publish this node's upload status: at once if it changes who uploads, else once per PUBLISH_SECONDS."""
        last = self._published
        if last is not None and (can_upload(last), last.sending) == (can_upload(attempt), attempt.sending):
            same = replace(last, at=attempt.at) == attempt and attempt.state != RUNNING
            begins = attempt.state == RUNNING != last.state
            if same or not (begins or abs(time.time() - last.at) >= PUBLISH_SECONDS):
                return
        self._published = attempt
        self._context.post(e.Declare(0, self.prefix + attempt.node, attempt.meta))

    def _read(self, node: NodeId) -> Attempt | None:
        """Return a node's last published upload status, or None if it has none or no longer uses this bucket."""
        listed = self._key in map(key_of, self._context.fleet.routing_for(node).allowed_external_storage)
        return last_attempt(self._context, self._key, node) if listed else None


def last_attempt(context: AgentContext, key: str, node: NodeId) -> Attempt | None:
    versions = context.manifest.versions(record_name(key, node))
    return attempt_of(versions[0]) if versions else None


def eligible_nodes(context: AgentContext, storage: ExternalStorage) -> list[NodeId]:
    """Return the live replica-holding nodes allowed to run a backup: the persistent ones, if any exist."""
    members = [*context.core.members.alive.values(), context.core.members.own]
    allowed = (m for m in members if storage in context.fleet.routing_for(m.node).allowed_external_storage)
    able = [member for member in allowed if not member.excluded]
    lasting = [member for member in able if not member.ephemeral]
    return sorted(member.node for member in lasting or able)


def price_of(context: AgentContext, node: NodeId, to: Site) -> float | None:
    """Return the egress price per gigabyte from a node to a site."""
    return price(context.fleet, _host(context, node), to)


def price_between(context: AgentContext, source: NodeId, target: NodeId) -> float | None:
    return price_of(context, source, site_of(_host(context, target)))


def _host(context: AgentContext, node: NodeId) -> Host:
    """Return a node's host entry. If it names no provider, use the one that the node reports."""
    host, row = context.fleet.host(node), context.core.members.row(node)
    if host.provider or row is None:
        return host
    return replace(host, provider=row.provider, region=row.domain.partition(f"{row.provider}/")[2])
