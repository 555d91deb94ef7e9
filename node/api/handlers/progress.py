"""Reports how far replication is."""

from __future__ import annotations

from dataclasses import dataclass

from node.agent.agent import Agent
from node.api.lookup import (
    newest_version,
)
from node.bulk.progress import Progress
from node.ipc.interface import JsonObject


@dataclass(frozen=True)
class ProgressHandler:
    """Handles `progress`."""

    agent: Agent

    async def progress(self, name: str) -> JsonObject:
        """How far the pushes of an artifact are, and why they stall."""
        record = newest_version(self.agent, name)
        backlog = self.agent.core.backlog
        pending = backlog.open.get(record.key)
        around = backlog.pool_of(record)
        receipts = backlog.receipts(record)
        moving = [p for p in self.agent.transfers.snapshot() if pending is not None and p.peer in pending.asked]
        fetchers = self.agent.core.swarms.audiences.get(record.digest, {}) if pending is not None else {}
        pulled = sum(self.agent.core.swarms.bytes_of(record.digest, node, record.size) for node in fetchers)
        return {
            "name": name,
            "copies": len(receipts),
            "needed": around.copies,
            "why": self.agent.core.backlog.why(pending, around) if pending else "",
            "bytes_done": sum(p.bytes_done for p in moving) + pulled,
            "bytes_total": sum(p.bytes_total for p in moving) + record.size * len(fetchers),
            "transfers": [transfer_row(p) for p in moving],
        }


def transfer_row(progress: Progress) -> JsonObject:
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
