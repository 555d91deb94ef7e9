"""The answers about what could be lost: by this node's end, and in the whole cluster."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from node.ipc.address import CLUSTER_RISKS_MAX
from node.ipc.errors import EXIT_USAGE, ApiError
from node.ipc.interface import JsonObject, PutRequest
from protocol.catalog import HOLDERS_MAX
from protocol.clock import HLC_MAX, age_ms
from protocol.effects import PrivateCopy
from protocol.events import Adopt
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.replication.exposure import is_too_much
from protocol.values import NO_DIGEST, Place, Record
from protocol.wire.fields import WireError, as_int, as_meta, as_name, as_node
from storage.blobstore.ingest import Accepted

if TYPE_CHECKING:
    from node.agent.agent import Agent

ROWS_BETWEEN_TURNS = 100  # records looked at before the loop does something else
ROWS_SPARE = 2_000  # found before the least endangered are left out
PRESSURE_SECONDS_MAX = 60.0  # a put that waits for copies waits so long, at most, before it is accepted
PRESSURE_LOOK_SECONDS = 0.05


class SpotAnswers:
    """The part of `node.ipc.interface.AgentApi` that speaks of loss, for one running agent."""

    agent: Agent
    notices: Callable[[], JsonObject]

    def survival(self) -> JsonObject:
        """What would be lost if this node died now, and what the notice could save of it."""
        buckets = self.agent.external.buckets
        meter = self.agent.core.outbound.survival(lambda record: bool(buckets.having(record)))
        return {**asdict(meter), "lost_kinds": list(meter.lost_kinds)}

    async def ease(self, timeout_seconds: float) -> None:
        """Back-pressure on an ephemeral host: wait while more is at risk than its notice could carry away.

        Not for ever, and not where nobody can be reached: accepted here is better than not accepted at all.
        """
        limit = min(timeout_seconds or PRESSURE_SECONDS_MAX, PRESSURE_SECONDS_MAX)
        until = time.monotonic() + limit
        core = self.agent.core
        while core.members.own.ephemeral and core.members.sessions and time.monotonic() < until:
            if not is_too_much(core.backlog.own_bytes(), core.ctx.notice_seconds, core.outbound.uplink_rate()):
                return
            await asyncio.sleep(PRESSURE_LOOK_SECONDS)

    async def adopt(self, request: PutRequest, accepted: Accepted) -> JsonObject:
        """Take over an artifact from a disk; its bytes are safe here already."""
        try:
            record = _adopted(request, accepted)
            answer = await self.agent.ask(lambda number: Adopt(number, record, accepted.source))
        except (WireError, ValueError, TypeError) as error:
            raise ApiError(f"this is no record to adopt: {error}", EXIT_USAGE) from error
        finally:
            if isinstance(accepted.source, PrivateCopy):
                await self._end_intake(accepted.source.place)
        if answer.error:
            raise ApiError(answer.error)
        facts = {"name": record.name, "digest": record.digest.hex(), "size": record.size, "kind": record.kind}
        return {**facts, "copies": answer.copies or int(not self.agent.core.ctx.excluded)}

    async def _end_intake(self, place: Place) -> None:
        """Bytes that nothing here came to need go again."""
        self.agent.blobstore.unpin(place)
        if self.agent.core.ctx.place(place.path) is None:
            await asyncio.to_thread(self.agent.blobstore.unlink, (place,))

    async def missing(self, records: list[Any], left_ms: int) -> list[JsonObject]:
        try:
            known = [_described(row) for row in records]
        except (WireError, ValueError, TypeError) as error:
            raise ApiError(f"this is no record to adopt: {error}", EXIT_USAGE) from error
        core = self.agent.core
        core.ctx.catalog.expect([record.name for record in known], [record.digest for record in known])
        verdicts = [core.adoption.judge(record, left_ms) for record in known]
        return [{"standing": str(verdict.standing), "why": verdict.why} for verdict in verdicts]

    async def cluster_risk(self) -> list[JsonObject]:
        """Live versions of the whole cluster that nobody who is there holds, then those with too few copies.

        All are looked at, and where there are very many the most endangered are kept: once these are enough, the
        manifest is asked for worse ones only.
        """
        rows: list[JsonObject] = []
        few, asked = self._most_needed(), HOLDERS_MAX
        there = {*self.agent.core.members.alive, self.agent.node}
        after: int | None = 0
        while after is not None:
            found, after = await self.agent.manifest.queries.held_by_few(after, there, few, asked)
            for first in range(0, len(found), ROWS_BETWEEN_TURNS):
                rows += self._endangered_among([each.record for each in found[first : first + ROWS_BETWEEN_TURNS]])
                await asyncio.sleep(0)
            if len(rows) >= CLUSTER_RISKS_MAX + ROWS_SPARE:
                rows = sorted(rows, key=_by_danger)[:CLUSTER_RISKS_MAX]
                asked = max(0, rows[-1]["copies"] - 1)
                few = min(few, asked)
        return sorted(rows, key=_by_danger)[:CLUSTER_RISKS_MAX]

    def _most_needed(self) -> int:
        """The most receipts that policy asks for of any artifact."""
        fleet = self.agent.fleet
        nodes = (*fleet.hosts, self.agent.node)
        return max(fleet.min_copies(kind, node) for kind in fleet.kinds for node in nodes)

    def _endangered_among(self, records: list[Record]) -> list[JsonObject]:
        digests = [record.digest for record in records]
        self.agent.core.ctx.catalog.expect([record.name for record in records], digests, placed=digests)
        return [row for record in records if (row := self._endangered(record)) is not None]

    def _endangered(self, record: Record) -> JsonObject | None:
        core = self.agent.core
        if record.kind == RESERVED_KIND or core.retention.beyond(record):
            return None
        holdings = core.ctx.catalog.holdings(record.digest)
        there = {h.store for h in holdings if core.members.is_alive(h.node)}
        if self._lies_here(record):
            there.add(core.ctx.store)
        needed = core.policy.copies_needed(record)
        if there and (len(there) > needed or core.backlog.durable_by(record, holdings, needed)):
            return None
        at_origin = not there and self._may_be_on_its_way(record)
        away = {h.node for h in holdings if not core.members.is_alive(h.node)}
        if not there and not core.members.is_alive(record.origin):
            away.add(record.origin)
        return {
            "name": record.name,
            "digest": record.digest.hex(),
            "size": record.size,
            "origin": record.origin,
            "copies": len(there),
            "needed": needed,
            "lost": not there and not at_origin,
            "why": _why(record, sorted(away), there=bool(there), at_origin=at_origin),
        }

    def _lies_here(self, record: Record) -> bool:
        """Whether this node has the bytes, said or not: what was just accepted stands in its log alone."""
        return self.agent.pending.protects(record.digest) or bool(self.agent.core.ctx.places(record.digest))

    def _may_be_on_its_way(self, record: Record) -> bool:
        """Whether its origin is there and may have it in its log: it is new, or that node says that it owes some."""
        members = self.agent.core.members
        said = members.row(record.origin)
        if record.origin == self.agent.node or said is None or not members.is_alive(record.origin):
            return False
        return said.at_risk_count > 0 or age_ms(record.hlc, self.agent.now_ms()) < REPAIR_GRACE_MS


def _by_danger(row: JsonObject) -> tuple[bool, int, str]:
    return not row["lost"], row["copies"], row["name"]


def _adopted(request: PutRequest, accepted: Accepted) -> Record:
    """The record as its origin made it. Raises WireError, ValueError or TypeError with a sentence."""
    if accepted.digest.hex() != request.digest:
        raise ValueError(f"the bytes of {request.name} are damaged, or changed since {request.origin} accepted them")
    name, origin = as_name(request.name), as_node(request.origin)
    meta = as_meta(json.loads(request.meta or "[]"))
    mode = request.mode & 0o777
    return Record(name, request.hlc, origin, accepted.digest, accepted.blake3, accepted.size, mode, meta=meta)


def _described(row: list[Any]) -> Record:
    """What is said of an artifact before its bytes come. Raises WireError, ValueError or TypeError with a sentence."""
    name, hlc, origin, digest, meta = row
    return Record(
        as_name(name),
        as_int(hlc, HLC_MAX, "hlc"),
        as_node(origin),
        bytes.fromhex(digest),
        NO_DIGEST,
        0,
        meta=as_meta(meta),
    )


def _why(record: Record, away: list[str], *, there: bool, at_origin: bool) -> str:
    """One sentence. What nobody holds may still be at its origin, in a log that survives it."""
    if there:
        had = f"; {', '.join(away)} had it and are away" if away else ""
        return f"it has fewer copies than it needs and is being repaired{had}"
    if at_origin:
        return f"only {record.origin} can have it, where it was accepted and is not durable yet"
    if away:
        return f"lost unless {', '.join(away)} returns, or its disk does (`spore adopt`)"
    return f"lost: {record.origin} is there and has it no more"
