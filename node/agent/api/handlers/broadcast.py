"""Starts a broadcast, and reports each receiver's progress."""

from dataclasses import dataclass, replace

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.handlers.directories import DirectoryHandler
from node.agent.api.handlers.policy import PolicyHandler
from node.agent.api.lookup import ask_core, newest_file
from node.agent.api.snapshots import described, holdings_of, split_holders
from node.base.ipc.errors import ApiError
from node.base.ipc.folder_names import current_record
from node.base.ipc.routes import Selector, command
from node.replicas.live import marks
from protocol import events as e
from protocol.clock import stamp_ms
from protocol.composites import artifact_name
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import Kind
from protocol.names import called, is_composite
from protocol.replication.broadcast_time import bound
from protocol.replication.control_records import broadcast_name, version_meta
from protocol.values import Holding, NodeId, Record

SNAPSHOTS_MAX = 4  # the newest of a live database may still be on their way
NOT_STARTED = Reason(Code.QUEUED, "its download has not started, or is not visible from here")


@dataclass(frozen=True)
class BroadcastHandler:
    """Handles the requests that copy an artifact to all nodes (`broadcast`) and report the progress (`delivery`)."""

    agent: Agent
    policy: PolicyHandler
    directories: DirectoryHandler

    @command  # Sends an artifact to every eligible node.
    async def broadcast(self, name: Selector) -> r.Delivery:
        """Declare that every eligible node must hold the newest version of this name."""
        name = await self.directories.as_archive(name)
        record, kind = newest_file(self.agent, name), self.agent.fleet.kind_of(name)
        await ask_core(self.agent, lambda number: e.Declare(number, broadcast_name(name), version_meta(record)))
        if marks.is_paged(record) and kind is not None:  # one snapshot would be pruned within a minute
            for holder in self.policy.plan_of(record, replace(kind, strategy="broadcast")).holders:
                if holder.node != record.origin:
                    await self.policy.pin(name, holder.node, True)
        return await self.delivery(name)

    @command  # Reports a broadcast's progress.
    async def delivery(self, name: Selector) -> r.Delivery:
        """Report which nodes have the newest version of a name, which are fetching it, and why others are skipped."""
        record = newest_file(self.agent, name)
        kind = self.agent.fleet.kind_of(name)
        if kind is None:
            raise ApiError(
                f"the hosts file of this node has no kind {record.kind}, so {name} is not replicated",
                code=Code.UNKNOWN_KIND,
            )
        plan = self.policy.plan_of(record, replace(kind, strategy="broadcast"))
        began_ms = self._began_ms(record, kind)
        held = {holding.node: holding for holding in self._holdings(record)}
        version = described(self.agent, record)
        record = replace(record, size=version["size"])
        stores = {holding.store: holding for holding in held.values()}
        rows = [
            self._row(record, holder.node, stores.get(holder.store), began_ms)
            for holder in plan.holders
            if holder.node != record.origin
        ]
        skipped: list[r.Receiver] = [
            {"node": other.node, "state": "skipped", "bytes_done": 0, "seconds": None, "why": other.why}
            for other in plan.others
            if other.node not in held and other.node != record.origin
        ]
        delivered = [row for row in rows if row["state"] == "delivered"]
        nodes = [record.origin, *(row["node"] for row in rows)]
        dialled = [node for node in nodes if self.agent.address_of(node)]
        uplinks = {node: self.agent.core.ctx.fleet.egress_bytes_per_second(node) for node in dialled}
        receivers = len(rows)
        least = bound(record.size, uplinks, record.origin, receivers, self._downlinks(rows))
        done = len(delivered) == receivers
        spent = max((row["seconds"] or 0.0 for row in delivered), default=0.0)
        return {
            **version,
            "receivers": receivers,
            "delivered": len(delivered),
            "done": done,
            "seconds": round(spent if done else (self.agent.now_ms() - began_ms) / 1000, 3),
            "bound_seconds": round(least.seconds, 3),
            "limited_by": least.why,
            "last": "" if done else min(rows, key=lambda row: (row["bytes_done"], row["node"]))["node"],
            "nodes": [*rows, *skipped],
        }

    def _holdings(self, record: Record) -> list[Holding]:
        """Return who has a version or, for a stream, a whole snapshot that is no older than the one broadcast."""
        if not is_composite(record.name):
            return list(self.agent.manifest.holdings(record.digest))
        stream = called(record.name)
        declared = self.agent.manifest.versions(broadcast_name(stream))
        recent = self.agent.core.streams.snapshots(stream)[:SNAPSHOTS_MAX]
        later = sum(index.hlc > declared[0].hlc for index in recent) if declared else 0
        return [held for index in recent[: later + 1] for held in split_holders(holdings_of(self.agent, index))[0]]

    def _downlinks(self, rows: list[r.Receiver]) -> dict[NodeId, int]:
        """Return the download rates of the receivers for which the hosts file sets one."""
        stated = {row["node"]: self.agent.fleet.host(row["node"]).downlink for row in rows}
        return {node: rate.bytes_per_second for node, rate in stated.items() if rate and rate.bytes_per_second}

    def _row(self, record: Record, node: NodeId, holding: Holding | None, began_ms: int) -> r.Receiver:
        if holding is not None:
            seconds = max(0.0, round((stamp_ms(holding.seq) - began_ms) / 1000, 3))
            return {"node": node, "state": "delivered", "bytes_done": record.size, "seconds": seconds, "why": NO_REASON}
        swarms = self.agent.core.swarms
        done = swarms.bytes_of(record.digest, node, record.size)
        if node in swarms.downloaders.get(record.digest, {}):
            return {"node": node, "state": "fetching", "bytes_done": done, "seconds": None, "why": NO_REASON}
        return {"node": node, "state": "waiting", "bytes_done": done, "seconds": None, "why": NOT_STARTED}

    def _began_ms(self, record: Record, kind: Kind) -> int:
        """Return when the broadcast was requested, or when the version was created if its kind always broadcasts."""
        declared = current_record(self.agent.manifest, broadcast_name(artifact_name(record.name)))
        asked = declared is not None and (marks.is_paged(record) or dict(declared.meta) == dict(version_meta(record)))
        stamp = declared.hlc if declared is not None and asked and kind.strategy != "broadcast" else record.hlc
        return stamp_ms(stamp)
