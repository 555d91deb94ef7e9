"""Explains and changes placement: plans, pins, the age of the newest versions, and recommendations."""

import asyncio
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING

from node.agent.api import responses as r
from node.agent.api.lookup import ask_core, newest_of
from node.agent.api.snapshots import copies_of, holdings_of, newest_record, stream_names
from node.backup.uploaders import price_between
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.interface import PutRequest
from node.base.ipc.routes import Selector, command
from node.config import few_issuers
from protocol import events as e
from protocol.clock import SCANNED_MAX, version_ms
from protocol.composites import artifact_name
from protocol.errors import Code, Reason
from protocol.fleet import Kind
from protocol.maintenance.recommendations import Advice, Newest, recommend
from protocol.names import called, check_name, check_node, is_composite, kind_in
from protocol.placement.explanation import NodeView, Plan, plan
from protocol.placement.ranking import eligible
from protocol.replication.control_records import pin_name
from protocol.values import (
    JOB_NODES,
    LANE,
    SNAPSHOT_MARK,
    Member,
    NodeId,
    Record,
    State,
    StoreId,
    number_in,
    stores_of,
    text_in,
)
from storage.manifest.queries import check_glob

if TYPE_CHECKING:
    from node.agent.agent import Agent
    from node.base.ipc.json_types.artifacts import PinState, RecommendationRow

RECOMMENDED_REPAIRS = 20  # the most urgent ones; `status` has the total
FOUND_MAX = 10_000  # pre-existing databases per prefix whose ages are compared, on the event loop


@dataclass(frozen=True)
class PolicyHandler:
    """Handles the requests that explain or change which nodes store an artifact."""

    agent: Agent

    @command  # Explains an artifact's placement.
    async def plan(self, name: Selector) -> r.Plan:
        record = newest_of(self.agent, name)
        kind = self.agent.fleet.kind_of(name)
        if kind is None:
            raise ApiError(
                f"the hosts file of this node has no kind {record.kind}, so no plan for {name}", code=Code.UNKNOWN_KIND
            )
        return {**plan_facts(name, kind, self.plan_of(record, kind)), "pinned": pinned_nodes(self.agent, name)}

    def plan_of(self, record: Record, kind: Kind) -> Plan:
        """Compute which nodes should store a version, from this node's current view of the cluster."""
        core = self.agent.core
        origin = self._member(record.origin)
        return plan(
            record.ranked_by,
            kind,
            core.ctx.min_copies(record),
            self.candidates(record, kind),
            record.origin,
            origin.store if origin else b"",
            text_in(record.meta, JOB_NODES),
            number_in(record.meta, LANE) or 0,
        )

    def copies_beyond_policy(self, kind: Kind, request: PutRequest) -> tuple[int, str]:
        """Return the copy count to record for a put that asks for more than `min_copies` (otherwise 0), and an error.

        The error says why the request cannot be met even if all nodes were up and had space. It is "" if it can be met.
        """
        asked = max(request.wait_copies, request.domains) if request.wait_copies else 0
        if not asked or asked <= self.agent.fleet.min_copies(kind, self.agent.node):
            return 0, ""
        could = [candidate.member for candidate in self._optimistic_candidates(None, kind) if candidate.eligible]
        possible = len(eligible(could, self.agent.blobstore.store.uuid))
        if asked <= possible:
            return asked, ""
        return possible, f"{asked} remote copies are impossible: only {possible} other stores may hold it, and all will"

    def expected_copies(self, record: Record) -> int:
        """Count the remote copies a version will have once all nodes are up, from policy, pins and current copies."""
        kind = self.agent.fleet.kind_of(record.name)
        if kind is None:
            return 0
        origin = self._member(record.origin)
        store, copies = origin.store if origin else b"", self.agent.core.ctx.min_copies(record)
        made = plan(record.ranked_by, kind, copies, self._optimistic_candidates(record, kind), record.origin, store)
        stores = {holder.store for holder in made.holders} | stores_of(self.agent.manifest.holdings(record.digest))
        return len(stores - {store})

    def _optimistic_candidates(self, record: Record | None, kind: Kind) -> list[NodeView]:
        """List the nodes that could store a replica, assuming that all that have not left are up and have space."""
        there = [candidate for candidate in self.candidates(record, kind) if not candidate.left]
        return [replace(c, alive=True, member=replace(c.member, accepting=True)) for c in there]

    def nodes(self) -> list[NodeId]:
        """List the nodes that are not gone, including this one."""
        agent = self.agent
        return sorted({*agent.core.members.current(), *agent.fleet.hosts, agent.node})

    def _member(self, node: NodeId) -> Member | None:
        members = self.agent.core.members
        return members.own if node == self.agent.node else members.row(node)

    def candidates(self, record: Record | None = None, kind: Kind | None = None) -> list[NodeView]:
        """Describe all known nodes as placement candidates, optionally for one version or kind."""
        held = frozenset.intersection(*map(stores_of, holdings_of(self.agent, record))) if record else frozenset()
        return [self._candidate(node, record, kind, held) for node in self.nodes()]

    def _candidate(self, node: NodeId, record: Record | None, kind: Kind | None, held: frozenset[StoreId]) -> NodeView:
        agent = self.agent
        members, host = agent.core.members, agent.fleet.host(node)
        member = self._member(node) or Member(
            node, 0, role=host.role, domain=agent.fleet.domain(node), ephemeral=host.ephemeral, store=node.encode()
        )
        return NodeView(
            member,
            alive=members.is_alive(node),
            left=members.has_left(node),
            receives=kind is None or agent.fleet.receives(node, kind.name),
            priority=host.sync_priority,
            pinned=record is not None and agent.core.declarations.is_pinned(node, artifact_name(record.name)),
            holds=member.store in held,
        )

    @command  # Reports the age of each kind's newest data.
    async def age(
        self,
        glob: Selector | None = None,  # a prefix filter
    ) -> list[r.AgeRow]:
        """Report the age and the missing copies of the newest version, per artifact kind and per name prefix."""
        rows: dict[str, r.AgeRow] = {}
        for newest in await self._newest():
            row = self._age_facts(newest)
            for prefix in (f"{newest.record.kind}/", f"{newest.prefix}/"):
                if prefix not in rows or row["version_at"] > rows[prefix]["version_at"]:
                    rows[prefix] = {**row, "prefix": prefix}
        wanted = check_glob(glob)
        return [row for prefix, row in sorted(rows.items()) if fnmatchcase(prefix, wanted)]

    async def _newest(self) -> list[Newest]:
        found = []
        plain = await self.agent.manifest.queries.newest_below()
        streams = filter(None, (newest_record(self.agent, name) for name in await stream_names(self.agent, None)))
        named = [
            (prefix, self._last_written(prefix, record)) for prefix, record in plain if not is_composite(record.name)
        ]
        named += [("/".join(called(record.name).split("/")[:-1][:2]), record) for record in streams]
        for prefix, record in dict(sorted(named, key=lambda each: (each[0], version_ms(each[1])))).items():
            kind = self.agent.fleet.kind_of(record.name)
            if kind is not None:
                found.append(Newest(prefix, record, self.plan_of(record, kind)))
                await asyncio.sleep(0)  # a plan takes a millisecond in a large cluster
        return found

    def _last_written(self, prefix: str, top: Record) -> Record:
        """Correct the version with a prefix's highest timestamp, which does not order pre-existing databases by age."""
        if top.hlc >= SCANNED_MAX or SNAPSHOT_MARK not in top.meta:
            return top
        others = self.agent.core.ctx.catalog.below(prefix, FOUND_MAX)
        return max([top, *(record for record in others if record.state is State.LIVE)], key=version_ms)

    def _age_facts(self, newest: Newest) -> r.AgeRow:
        record = newest.record
        now_ms = self.agent.now_ms()
        age_seconds = max(0, now_ms - version_ms(record)) / 1000
        missing = [h.node for h in newest.plan.holders if not h.holds and h.node != record.origin]
        return {
            "prefix": f"{newest.prefix}/",
            "kind": record.kind,
            "name": artifact_name(record.name),
            "version_at": round(now_ms / 1000 - age_seconds, 3),
            "age_seconds": round(age_seconds, 3),
            "copies": copies_of(self.agent, record),
            "needed": newest.plan.copies,
            "stale": missing,
        }

    @command  # Suggests moves and corrections.
    async def recommend(self) -> list[RecommendationRow]:
        """Suggest copies, moves and configuration changes, each with its reason."""
        agent = self.agent
        problems = await agent.health.problems()
        worst = agent.core.repair.worst(RECOMMENDED_REPAIRS)
        newest, price = await self._newest(), partial(price_between, agent)
        advice = recommend(self.candidates(), problems, agent.core.members.own.policy_hash, newest, worst, price)
        advice += agent.external.buckets.advice([each.record for each in newest])
        few = few_issuers(agent.fleet)
        missing = [Advice("issuer", "", "", "", Reason(Code.ISSUER_UNAVAILABLE, ". ".join(few)))] if few else []
        return [
            {
                "action": each.action,
                "name": each.name,
                "from": each.source,
                "to": each.target,
                "why": each.why,
                "by_itself": each.by_itself,
                "cost": each.cost,
                "cheaper": {"node": each.cheaper, "cost": each.cheaper_cost} if each.cheaper else None,
            }
            for each in dict.fromkeys(replace(each, name=artifact_name(each.name)) for each in (*missing, *advice))
        ]

    @command  # Keeps a copy on a node.
    async def pin(
        self,
        name: Selector,
        node: str = "",  # the node; none: this one
        pinned: bool = True,  # false removes the pin
    ) -> PinState:
        node = node or self.agent.node
        check_node(node)
        check_name(name)
        pin = check_name(pin_name(node, name))
        if pinned:
            self._require_pinnable(name, node)
        was_pinned = self.agent.core.declarations.is_pinned(node, name)
        await ask_core(self.agent, lambda number: e.Declare(number, pin, (("pinned", int(pinned)),)))
        return {"name": name, "node": node, "pinned": pinned, "was_pinned": was_pinned}

    def _require_pinnable(self, name: str, node: NodeId) -> None:
        if node not in self.nodes():
            message = f"there is no node {node}; `spore peers` lists the nodes"
            raise ApiError(message, EXIT_USAGE, code=Code.UNKNOWN_NODE)
        if not self.agent.fleet.receives(node, kind_in(name)):
            message = f"{node} is excluded from sync, or from this kind; a pin does not change that"
            raise ApiError(message, EXIT_USAGE, code=Code.EXCLUDED)
        newest_of(self.agent, name)


def pinned_nodes(agent: Agent, name: str) -> list[NodeId]:
    """List the nodes to which a name is pinned, whether or not they have it yet."""
    core = agent.core
    if not core.declarations.is_declared(name):  # spares a large cluster the pass over its nodes
        return []
    nodes = {agent.node, *agent.fleet.hosts, *core.members.current(), *core.members.gone}
    return sorted(node for node in nodes if core.declarations.is_pinned(node, name))


def plan_facts(name: str, kind: Kind, made: Plan) -> r.Plan:
    """Convert a plan to the output of `spore plan --json`."""
    return {
        "name": name,
        "kind": kind.name,
        "strategy": kind.strategy,
        "copies": made.copies,
        "domains": made.domains,
        "enough": made.enough,
        "holders": [
            {
                "node": holder.node,
                "store": holder.store.hex(),
                "domain": holder.domain,
                "role": holder.role,
                "counts": holder.counts,
                "holds": holder.holds,
                "why": holder.why,
            }
            for holder in made.holders
        ],
        "others": [{"node": other.node, "why": other.why} for other in made.others],
    }
