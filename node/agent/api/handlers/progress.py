"""Reports how many bytes the holders have received, of one artifact or of the whole backlog, and what delays them."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from heapq import nlargest
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.lookup import newest_of
from node.agent.api.snapshots import records_of
from node.agent.api.step_directories import files_of_step
from node.base.ipc.routes import Copies, command
from node.capture.watch.shares.registry import incompleteness
from node.peers.content.progress import Progress
from protocol.composites import count_artifacts
from protocol.errors import NO_REASON, Code, Reason
from protocol.names import called
from protocol.replication.pending import PendingReplication
from protocol.streams.durability import Demand, lacking
from protocol.values import Digest, NodeId, Record, size_of_all

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import Transfer

CAPS_NAMED_MAX = 3  # the text has to fit on a progress line

Received = dict[Digest, dict[NodeId, int]]  # by content and receiver: the bytes of unfinished transfers


@dataclass(frozen=True)
class ProgressHandler:
    """Handles the `progress` request, which reports how many bytes have been replicated."""

    agent: Agent
    _steps: dict[str, list[Reason]] = field(default_factory=dict)  # by name: what each running wait is doing

    @contextmanager
    def during(self, name: str, step: Reason) -> Iterator[None]:
        """Report what a `wait` request is doing, in case its artifact lacks no copy."""
        steps = self._steps.setdefault(called(name), [])
        steps.append(step)
        try:
            yield
        finally:
            steps.remove(step)
            if not steps:
                del self._steps[called(name)]

    @command  # Reports the replication progress of an artifact or of the whole backlog.
    async def progress(
        self,
        name: str = "",  # the full name; none: all pending artifacts and repairs
        copies: Copies = 0,  # the remote copies to measure against; 0: as the policy requires
    ) -> r.Progress:
        """Report on one artifact, or without `name` on the backlog. Each remote copy counts once in `bytes_total`.

        `copies` is the number of remote copies that the caller waits for; 0 means as many as durability needs.
        """
        backlog = self.agent.core.backlog
        if name:
            files = await files_of_step(self.agent, name.rstrip("/"))
            versions = files.values() or [newest_of(self.agent, name)]
            records = [record for version in versions for record in records_of(self.agent, version)]
            waiting = [backlog.open[record.key] for record in records if record.key in backlog.open]
        elif backlog.is_alone and any(each.live for each in self.agent.external.buckets.each.values()):
            return self._of_bucket()
        else:
            waiting = [*backlog.own_open(), *(pending for pending in backlog.open.values() if not pending.own)]
            records = [pending.record for pending in waiting]
        uploads = [each for each in self.agent.transfers.snapshot() if each.direction == "out"]
        received = self._received(uploads)
        have = needed = bytes_done = bytes_total = 0
        for record in records:
            stored, wanted = self._copies(record, copies)
            partial = [size for node, size in received.get(record.digest, {}).items() if node not in stored]
            complete = len(stored)
            have += complete
            needed += self.agent.core.ctx.min_copies(record)
            bytes_done += record.size * min(complete, wanted) + sum(nlargest(wanted - complete, partial))
            bytes_total += record.size * wanted
        if name:  # a snapshot has as many copies as its rarest part
            have, needed = min(len(self._copies(record, copies)[0]) for record in records), needed // len(records)
        moving = [pending for pending in waiting if pending.record.digest in received]
        asked = {node for pending in waiting for node in pending.asked}
        return {
            "name": name,
            "artifacts": count_artifacts(pending.record for pending in waiting),
            "copies": have,
            "needed": needed,
            "why": self._why((moving or waiting)[0]) if waiting else self._why_waiting(name, records, copies),
            "bytes_done": bytes_done,
            "bytes_total": bytes_total,
            "transfers": [transfer_row(each) for each in uploads if each.peer in asked],
        }

    def _of_bucket(self) -> r.Progress:
        """Report on the backlog of a node without peers, whose bucket takes their place."""
        backlog = self.agent.core.backlog
        buckets = self.agent.external.buckets
        records = [pending.record for pending in backlog.open.values() if not backlog.is_backed_up(pending.record)]
        uploads = max((each for each in buckets.each.values() if each.live), key=lambda each: each.unverified_bytes)
        bytes_total = size_of_all(records)
        why = uploads.sending.control.trouble or buckets.why_behind()
        return {
            "name": "",
            "artifacts": count_artifacts(records),
            "copies": 0,
            "needed": 0,
            "why": why if records else NO_REASON,
            "bytes_done": min(bytes_total, uploads.unverified_bytes),
            "bytes_total": bytes_total,
            "transfers": [],
        }

    def _copies(self, record: Record, copies: int) -> tuple[set[NodeId], int]:
        """Return the nodes whose confirmed copies count toward durability, and the number of copies to wait for."""
        core = self.agent.core
        stored = {candidate.node for candidate in core.backlog.receipts(record).values()}
        # Enough receipts may still not be durable, for example if all are in one failure domain.
        one_more = len(stored) + 1 if record.key in core.backlog.open else 0
        return stored, copies or max(core.ctx.min_copies(record), one_more)

    def _received(self, uploads: Sequence[Progress]) -> Received:
        """Return the bytes that each receiver has of each unfinished transfer. Receivers that pull report their own."""
        core = self.agent.core
        unsent = {(each.peer, each.transfer): each.bytes_total - each.bytes_done for each in uploads}
        received: Received = defaultdict(dict)
        for peer, lane in core.outbound.lanes.items():
            for offer in lane.offers.values():
                size = size_of_all(offer.records)
                sent = size if offer.arrived else max(0, size - unsent.get((peer, offer.transfer), size))
                for record in () if offer.asked else offer.records:
                    pulled = core.swarms.bytes_of(record.digest, peer, record.size) if offer.fetching else 0
                    received[record.digest][peer] = max(pulled, record.size * sent // max(1, size))
        return received

    def _why(self, pending: PendingReplication) -> Reason:
        """Explain why an artifact is not replicated yet, naming the disk cap or rate limit that delays it."""
        backlog = self.agent.core.backlog
        why = backlog.why(pending, backlog.pool_of(pending.record))
        if why.code is Code.PEER_NOT_ACCEPTING and (caps := self._disk_caps()):
            return Reason(why.code, "; ".join([*caps[:CAPS_NAMED_MAX], why]))
        limit = next(filter(None, map(self.agent.limits.delaying, pending.asked)), "")
        return Reason(Code.RATE_LIMITED, f"{limit}; {why}") if limit and why.code is Code.IN_PROGRESS else why

    def _why_waiting(self, name: str, records: Sequence[Record], copies: int) -> Reason:
        """Explain a running `wait` request for an artifact of which this node has nothing to send."""
        view = self.agent.core.streams
        if not (steps := self._steps.get(called(name))):
            return NO_REASON
        if (save := view.save_of(records[-1])) is not None and save.lacks:
            return incompleteness(save)
        if missing := lacking(view, records, Demand(copies)):
            holders = sorted(receipt.node for receipt in view.backlog.receipts(missing[0]).values())
            why = (
                f"the data from {missing[0].origin} needs more copies; it is on {', '.join(holders) or 'no other node'}"
            )
            return Reason(Code.IN_PROGRESS, why)
        return steps[0]

    def _disk_caps(self) -> list[str]:
        caps = []
        for node, member in sorted(self.agent.core.members.alive.items()):
            routing, used = self.agent.fleet.routing_for(node), 100 * member.used_bytes / max(1, member.capacity_bytes)
            if not (member.accepting or member.excluded or member.failed):
                quota = "" if routing.max_bytes is None else f" or {routing.max_bytes} bytes of replicas"
                caps.append(f"the disk of {node} is {used:.0f}% full, its cap is {routing.disk_cap_percent:g}%{quota}")
        return caps


def transfer_row(progress: Progress) -> Transfer:
    return {
        "peer": progress.peer,
        "direction": progress.direction,
        "bytes_done": progress.bytes_done,
        "bytes_total": progress.bytes_total,
        "running_seconds": round(progress.running_seconds, 3),
        "still_seconds": round(progress.still_seconds, 3),
        "waits_for": progress.waits_for,
        "left_seconds": round(progress.left_seconds, 1),
    }
