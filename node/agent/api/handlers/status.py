"""Reports the state of this node and of its peers, and verifies this node's copies."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, cast

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.handlers.conflict import ConflictHandler
from node.agent.api.handlers.policy import PolicyHandler
from node.agent.api.handlers.progress import transfer_row
from node.agent.api.handlers.transport import TransportHandler
from node.agent.api.handlers.unprotected import NOT_SCANNED, UnprotectedHandler
from node.agent.enrollment.admission_status import connection_wait, rejection_reason
from node.agent.enrollment.configuration import why_not_issuer
from node.agent.health.players import state_of
from node.agent.health.space_advice import space_advice
from node.base.host.release import release_name
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.routes import Internal, command
from node.config import few_issuers
from node.peers.pki.rotation import renewed_name
from protocol import shell
from protocol.alerts.lag import ADVICE_SECONDS
from protocol.alerts.values import NEAR_CAP_POINTS
from protocol.errors import Code, Reason, code_in
from protocol.fleet import RESERVED_KIND, Host
from protocol.maintenance.recommendations import members_summary
from protocol.placement.roles import role_notice, scope_notice
from protocol.swim.claims import Standing
from protocol.values import Member, size_of_all, text_in
from storage.blobstore.disk_space import DiskState
from storage.blobstore.lock_scope import lock_scope
from storage.snapshots.index import UNREADABLE_MAX

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import DamagedFile
    from node.base.ipc.json_types.nodes import (
        ClusterTotals,
        Disk,
        EventRow,
        MemberCounts,
        Notices,
        StoreStatus,
        Survival,
        Totals,
        WalStatus,
    )
    from node.ingest.root.watcher import Watcher

VERIFY_PAGE = 200


@dataclass(frozen=True)
class StatusHandler:
    """Handles the requests that report node state, peers and log events, and that verify local copies."""

    agent: Agent
    policy: PolicyHandler
    conflict: ConflictHandler
    unprotected: UnprotectedHandler
    transport: TransportHandler
    notices: Callable[[], Mapping[str, Any]]

    @command  # Describes this node.
    async def status(self, cluster: bool = False, brief: Internal[bool] = False) -> r.Status:  # include every member
        """Report this node's state. `brief` omits the fields that need a pass over all rows."""
        agent = self.agent
        delivery = agent.delivery_monitor.facts() if brief else await agent.delivery_monitor.fresh_facts()
        space, bounded = await agent.space_state(), agent.store_monitor.unless_hanging
        own = [*(pending.record for pending in agent.core.backlog.own_open()), *agent.core.repair.own_waiting()]
        host, waiting = agent.host, agent.core.repair.waiting()
        databases: dict[str, Reason] = await bounded(agent.ingestor.databases.unsaved, {})
        kinds = await self._kinds()
        lags = agent.database_lags.current()
        problems = await agent.health.problems()
        only_copy = str(agent.core.ctx.only_copy)
        facts: r.Status = {
            "node": agent.node,
            "cluster": agent.fleet.cluster,
            "well": all(problem["severity"] != "error" for problem in problems),
            "problems": problems,
            "role": host.role,
            "provider": host.provider or "",
            "domain": agent.fleet.domain(agent.node),
            "ephemeral": host.ephemeral,
            "ephemeral_by": host.ephemeral_by,
            "notices": cast("Notices", self.notices()),
            "survival": await self._survival(),
            "excluded": host.excluded,
            "release": release_name(),
            "uptime_seconds": round(time.monotonic() - agent.started, 1),
            "artifacts": sum(kind["artifacts"] for kind in kinds.values()),
            "bytes": sum(kind["bytes"] for kind in kinds.values()),
            "kinds": kinds,
            "at_risk": r.totals(own),
            "needed_copies": agent.core.ctx.policy_copies(None, agent.node),
            "only_copy": only_copy,
            "disk": await self._disk_facts(space, brief),
            "repair": {"waiting": waiting},
            "external": agent.external.facts(),
            "store": self._store_facts(),
            "databases": databases,
            "lag_seconds": agent.live.lags() | {lag.name: lag.seconds for lag in lags},
            "lag_advice": {lag.name: lag.advice for lag in lags if lag.exceeds(ADVICE_SECONDS) and not only_copy},
            "database_codes": {name: code_in(why) for name, why in databases.items()},
            "delivery": delivery,
            "role_notice": scope_notice(agent.fleet, f"of {agent.node}", agent.core.ctx.host.role, agent.core.ctx.scope)
            or role_notice(agent.fleet, agent.core.ctx.host),
            "unprotected": await bounded(self.unprotected.unprotected_sum, NOT_SCANNED),
            "unreadable": dict(sorted(agent.health.unreadable.items())[:UNREADABLE_MAX]),
            "members": self._member_counts(),
            "catching_up": agent.core.anti_entropy.is_catching_up(),
            "healthy": agent.core.acceptance.healthy,
            "not_running": agent.not_running(),
            "not_applied": agent.not_applied(),
            "draining": agent.core.drain.active,
            "drain_why": agent.core.drain.why(),
            "wal": self._wal_facts(),
            "transfers": [transfer_row(p) for p in (*agent.transfers.snapshot(), *agent.bulk.inbox.snapshot())],
            "sent_bytes": agent.throttle.sent_bytes,
            "breakers": agent.breakers.facts(),
            "relays": agent.transport_setup.relay_server.facts(),
            "transports": self.transport.transports(),
            "scrub": agent.scrubber.facts(),
            "port": agent.listener.port,
            "is_issuer": not why_not_issuer(agent),
            "issuers": self._issuers(),
            "ssh_tunnels": agent.ssh_tunnels.facts(),
            "shut_out": rejection_reason(agent),
            "connecting": connection_wait(agent),
            "runs": [{"name": p["subject"], "attention": p["message"]} for p in problems if p["code"][:4] == "run_"],
            "config": agent.enrollment.configuration.facts(),
        }
        return await self._with_optional(facts, cluster, brief)

    async def _with_optional(self, facts: r.Status, cluster: bool, brief: bool) -> r.Status:
        agent = self.agent
        bounded = agent.store_monitor.unless_hanging
        if not brief and (conflicts := await bounded(self.conflict.conflict_status, None)):
            facts["set_apart"], facts["behind"] = conflicts["set_apart"], conflicts["behind"]
        if (watcher := agent.ingestor.watcher) is not None:
            facts["watcher"] = self._watcher_facts(watcher)
        if cluster:
            facts["cluster_members"] = await self.peers()
            summary = members_summary(self.policy.candidates())
            facts["cluster_totals"] = cast("ClusterTotals", {**summary, "repair_waiting": facts["repair"]["waiting"]})
        return facts

    def _watcher_facts(self, watcher: Watcher) -> dict[str, int | bool]:
        ingestor = self.agent.ingestor
        return {
            "notified": watcher.facts.notified,
            "waiting": watcher.facts.candidates,
            "scans": watcher.facts.scans,
            "open": len(watcher.being_written),
            "taking_in": len(ingestor.queue) + len(ingestor.running),
        }

    def _wal_facts(self) -> WalStatus:
        usage, waits_seconds = self.agent.wal.usage(), self.agent.committer.waits_seconds()
        return {"bytes": usage.bytes, "entries": usage.live_entries, "waits_seconds": round(waits_seconds, 1)}

    async def _kinds(self) -> dict[str, Totals]:
        kinds = (await self.agent.manifest.queries.totals()).kinds
        return {k.kind: {"artifacts": k.artifacts, "bytes": k.size_bytes} for k in kinds if k.kind != RESERVED_KIND}

    def _member_counts(self) -> MemberCounts:
        members = self.agent.core.members
        suspects = sum(members.standing(node) is Standing.SUSPECT for node in members.alive)
        missing = self.agent.health.missing()
        return {"alive": 1 + len(members.alive), "suspect": suspects, "down": len(missing), "absent": members.down()}

    async def _survival(self) -> Survival:
        """Report what would be lost if this node died now, and how much could be uploaded after a preemption notice."""
        meter = await self.agent.exposure()
        return cast("Survival", {**asdict(meter), "lost_kinds": list(meter.lost_kinds)})

    async def _disk_facts(self, space: DiskState, brief: bool = False) -> Disk:
        """Report disk usage. Unless `brief`, split it into replicas, this node's own artifacts, and other files."""
        facts: Disk = {
            "used_percent": round(space.used_percent, 1),
            "by_inodes": space.is_by_inodes,
            "cap_percent": space.cap_percent,
            "only_copy_cap_percent": space.only_copy_cap_percent,
            "accepting": space.accepting,
            "capacity_bytes": space.capacity_bytes,
            "held_bytes": space.held_bytes,
            "max_bytes": space.max_bytes,
            "excess_bytes": space.excess_bytes,
            "trouble": space.trouble,
            "saves_given_up": self.agent.core.held_saves.given_up_count,
        }
        if brief:
            return facts
        is_near_cap = space.used_percent > space.cap_percent - NEAR_CAP_POINTS
        if is_near_cap or not space.accepting or self.agent.delivery_monitor.without_space():
            facts["advice"] = await space_advice(self.agent, space)
        _, held_bytes = await self.agent.manifest.queries.held()
        notes = list(self.agent.live.replicas.files.notes.values())
        plain_bytes = size_of_all(notes)
        spore_bytes = max(held_bytes, space.held_bytes) + plain_bytes + space.trash_bytes
        return facts | {
            "plain_bytes": plain_bytes,
            "trash_bytes": space.trash_bytes,
            "own_bytes": max(0, held_bytes - space.held_bytes),
            "other_bytes": max(0, space.used_bytes - spore_bytes),
        }

    def _store_facts(self) -> StoreStatus:
        """Report this node's storage, the nodes that share it, and where the hosts file contradicts that."""
        root_peers, store = self.agent.core.root_peers, self.agent.blobstore.store
        return {
            "uuid": store.uuid.hex(),
            "root": str(store.root),
            "shared": store.shared,
            "mates": sorted(node for node, root_peer in root_peers.root_peers.items() if root_peer.seen),
            "locks": lock_scope(store).value,
            "contradictions": list(root_peers.contradictions().values()),
            "changed": self.agent.absent_content.alert,
            "lacks_data": self.agent.absent_content.alert.code is Code.LOST,
        }

    def _issuers(self) -> str:
        """Describe a problem with the certificate issuers and its remedy, or return "" if there is none."""
        agent = self.agent
        marked = sorted(name for name, host in agent.fleet.hosts.items() if host.issuer)
        others = [name for name in marked if name != agent.node]
        if agent.node in marked and others and not agent.contexts.identity.issuer:
            message = f"{agent.node} is marked as an issuer and has no key yet"
            authorize = shell.command("spore", "issuer", agent.node)
            return f"{message}. Run `{authorize}` on {' or '.join(others)}."
        return ". ".join(few_issuers(agent.fleet) or ())

    @command  # Lists the other nodes.
    async def peers(self) -> list[r.Peer]:
        agent = self.agent
        members = agent.core.members
        ways = {way["peer"]: str(way["why"]) for way in agent.breakers.facts()}
        missing = agent.health.missing()
        rows: list[r.Peer] = []
        players = {player["node"]: player for player in await agent.health.player_rows()}
        for node in sorted({*members.current(), *players} - {agent.node}):
            host = agent.fleet.host(node)
            member = members.row(node) or self._as_listed(node, host)
            failure = agent.sessions.unreached.why.get(node) or ways.get(node, "")
            rows.append(
                {
                    "node": node,
                    "address": member.address or host.dial_address or "",
                    "state": state_of(members, node),
                    "role": member.role,
                    "provider": member.provider,
                    "domain": member.domain,
                    "rtt_ms": _rounded(agent.sessions.rtt_ms(node)),
                    "ephemeral": member.ephemeral,
                    "accepting": member.accepting,
                    "at_risk_artifacts": member.at_risk_count,
                    "at_risk_bytes": member.at_risk_bytes,
                    "used_bytes": member.used_bytes,
                    "capacity_bytes": member.capacity_bytes,
                    "expected": members.is_alive(node) or node in missing,
                    "unreachable": failure,
                    "authorities": self._authorities_of(node),
                    "release": agent.sessions.releases.get(node, ""),
                    "policy": "same" if member.policy_hash == members.own.policy_hash else "differs",
                    "player": players.get(node),
                }
            )
        return rows

    def _as_listed(self, node: str, host: Host) -> Member:
        """Describe a node that has sent no row by its entry in the hosts file."""
        domain = self.agent.fleet.domain(node)
        return Member(node, 0, role=host.role, provider=host.provider or "", domain=domain, ephemeral=host.ephemeral)

    def _authorities_of(self, node: str) -> str:
        """Return the certificate authorities that a node reported at its last renewal, or "" if it reported none."""
        said = self.agent.core.ctx.current(renewed_name(node))
        return text_in(said.meta, "authorities") if said is not None else ""

    @command  # Lists recent events.
    def events(
        self,
        follow: bool = False,  # keep streaming new events
    ) -> AsyncIterator[EventRow]:
        return self.agent.event_log.events(follow)

    @command  # Hashes everything that the node holds.
    async def verify(
        self,
        rebuild: bool = False,  # a running agent refuses `true`
    ) -> AsyncIterator[r.Step | r.VerifyResult]:
        """Hash all local copies. A damaged copy is quarantined, retracted, and fetched again if too few remain."""
        if rebuild:
            raise ApiError(
                "the manifest cannot be rebuilt under a running agent; stop the agent, run `spore verify --rebuild` "
                "and start it again",
                EXIT_USAGE,
            )
        queries = self.agent.manifest.queries
        total, total_bytes = await queries.count_places()
        done = done_bytes = 0
        damaged: list[DamagedFile] = []
        after = ""
        while page := await queries.places(after, VERIFY_PAGE):
            for place in page:
                after = place.path
                problem = await asyncio.to_thread(self.agent.blobstore.verify, place)
                done, done_bytes = done + 1, done_bytes + place.size
                if problem:
                    damaged.append({"path": place.path, "digest": place.digest.hex(), "problem": problem})
            yield {"done": done, "total": total, "bytes": done_bytes, "bytes_total": total_bytes}
        yield {"result": True, "checked": done, "bytes": done_bytes, "damaged": damaged}


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 2)
