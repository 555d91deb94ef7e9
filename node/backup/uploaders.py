"""Who else sends to one bucket, as their records say; and the record in which this node says it of itself."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import TYPE_CHECKING

from protocol import events as e
from protocol.fleet import ExternalStorage, Host
from protocol.placement.backup import RUNNING, Attempt, Uploader, Uploaders, attempt_of, can_upload, key_of, record_name
from protocol.placement.prices import Site, price, site_of
from protocol.values import NodeId, Record

if TYPE_CHECKING:
    from node.runtime.context import AgentContext

TELL_SECONDS = 60.0  # between records that only count on: each goes to every node


class Company:
    """Of one live bucket. `attempts` and `uploaders` are as of the last `refresh`."""

    def __init__(self, context: AgentContext, storage: ExternalStorage, site: Site) -> None:
        self._context, self._key, self._site = context, key_of(storage), site
        self.prefix = record_name(self._key, "")
        self.attempts: dict[NodeId, Attempt] = {}  # of the others who are there
        self.uploaders = Uploaders(())
        self.able: list[Uploader] = []
        self._said: dict[NodeId, Attempt | None] = {}  # bounded by the members
        self._told: Attempt | None = None

    def on_record(self, record: Record) -> None:
        self._said.pop(record.name.removeprefix(self.prefix), None)

    def refresh(self, reaches: bool) -> bool:
        """`reaches`: this node does. Returns whether one that could upload can no more."""
        context, members = self._context, self._context.core.members
        self._said = {node: self._said[node] if node in self._said else self._read(node) for node in members.alive}
        self.attempts = {node: attempt for node, attempt in self._said.items() if attempt is not None}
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
        """What only its origin's log has is held by nobody yet."""
        holders = [holding.node for holding in self._context.manifest.holdings(record.digest)]
        return self.uploaders.of(record, holders or [record.origin])

    def tell(self, attempt: Attempt) -> None:
        """At once what others decide by; the rest now and then."""
        told = self._told
        if told is not None and (can_upload(told), told.sending) == (can_upload(attempt), attempt.sending):
            same = replace(told, at=attempt.at) == attempt and attempt.state != RUNNING
            begins = attempt.state == RUNNING != told.state
            if same or not (begins or abs(time.time() - told.at) >= TELL_SECONDS):
                return
        self._told = attempt
        self._context.post(e.Declare(0, self.prefix + attempt.node, attempt.meta))

    def _read(self, node: NodeId) -> Attempt | None:
        """Of a node whose hosts file has this bucket no more, the last record stays."""
        listed = any(
            key_of(each) == self._key for each in self._context.fleet.routing_for(node).allowed_external_storage
        )
        versions = self._context.manifest.versions(self.prefix + node) if listed else ()
        return attempt_of(versions[0]) if versions else None


def price_of(context: AgentContext, node: NodeId, to: Site) -> float | None:
    """Of a gigabyte."""
    return price(context.fleet, _host(context, node), to)


def price_between(context: AgentContext, source: NodeId, target: NodeId) -> float | None:
    return price_of(context, source, site_of(_host(context, target)))


def _host(context: AgentContext, node: NodeId) -> Host:
    """Where the hosts file names no provider, the node's own word counts."""
    host, row = context.fleet.host(node), context.core.members.row(node)
    if host.provider or row is None:
        return host
    return replace(host, provider=row.provider, region=row.domain.partition(f"{row.provider}/")[2])
