"""Describes snapshots, multi-host saves and runs from their records, for an agent and for `--store`."""

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from node.agent.api.run_history import kept_facts
from node.agent.api.run_rows import attempt_facts, health_facts
from node.base.ipc.interface import JsonObject
from protocol.composites import position_of
from protocol.names import called
from protocol.retention import save_retention, save_rollback
from protocol.retention.reasons import reasons_for
from protocol.retention.save_rollback import is_replaced
from protocol.retention.watch_retention import KEEP_LAST
from protocol.runs.health import RunHealth, is_recent
from protocol.runs.progress import IsDurable
from protocol.shares.saves import Save
from protocol.steps import step_of
from protocol.streams.order import required_generation, snapshots_of
from protocol.streams.save_order import is_abandoned, is_continued, is_run, rollback_of, run_of
from protocol.streams.summary import Summary, snapshot_id, stream_of, taken_at
from protocol.streams.view import StreamView
from protocol.values import Record

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import (
        RunDetails,
        RunRow,
        RunSaveRow,
        RunSummary,
        SaveRow,
        SnapshotFields,
        SnapshotRow,
    )

SAVES_MAX = 1_000  # in one response, newest first; the copies of every part of each are looked up


@dataclass(frozen=True, slots=True)
class StreamRows:
    view: StreamView
    is_durable: IsDurable

    def snapshot(self, index: Record | None) -> SnapshotFields:
        view, summary = self.view, Summary.of(index) if index else Summary()
        row: SnapshotFields = {
            "snapshot": "",
            "time": None,
            "node": "",
            "path": summary.path,
            "line": summary.line,
            "command": summary.command,
            "files": summary.files,
            "bytes": summary.size,
            "checkpoint": summary.checkpoint,
            "step": summary.step if summary.step >= 0 else None,
            "save": summary.save,
            "partial": bool(summary.partial),
            "keep_last": summary.keep_last or KEEP_LAST,
            "copies": 0,
            "durable": False,
        }
        if index is not None:
            row |= {"snapshot": snapshot_id(index), "time": taken_at(index), "node": index.origin}
            row |= {"copies": view.remote_copies(index), "durable": self.is_durable(index)}
        return row

    async def snapshots(self, name: str, keep_last: int = 0) -> list[SnapshotRow]:
        view = self.view
        snapshots = snapshots_of(view, name)
        reasons = reasons_for(view, name, snapshots, keep_last)
        rows: list[SnapshotRow] = []
        for index in snapshots:
            retention = kept_facts(reasons[index.key])
            described = self.snapshot(index)
            was_stored = described["durable"] or view.was_stored(index)
            row: SnapshotRow = {
                **described,
                "available": view.is_available(index),
                "was_stored": was_stored,
                **retention,
                "watch": Summary.of(index).watch,
                "generation": required_generation(view, name, index),
            }
            rows.append(row)
            await asyncio.sleep(0)
        return rows

    async def saves(self, name: str) -> list[SaveRow | RunSaveRow]:
        view, plain = self.view, called(name).rstrip("/")
        rows: list[SaveRow | RunSaveRow] = []
        explained = save_retention.explain(view, plain) if name.endswith("/") and is_run(plain) else []
        reasons = {save.key: reason for save, reason in explained}
        for save in (view.saves_below(plain) if name.endswith("/") else view.saves(plain))[:SAVES_MAX]:
            row = self.save(save)
            if save.key in reasons:
                retention = kept_facts([reasons[save.key]])
                kept: RunSaveRow = {**row, "snapshot": save.id, "replaced": is_replaced(view, save), **retention}
                rows.append(kept)
            else:
                rows.append(row)
            await asyncio.sleep(0)
        return rows

    def save(self, save: Save) -> SaveRow:
        from node.capture.watch.shares.registry import incompleteness  # loads much of the agent

        view, terms, records = self.view, save.terms, save.records if save.is_whole else []
        reachable = (view.is_reachable(record.digest) or view.backlog.is_backed_up(record) for record in records)
        run = run_of(save.name)
        rollback, snapshots = rollback_of(view.ctx, run), view.snapshots(run) if is_run(run) else []
        return {
            "name": save.name,
            "save": save.epoch,
            "digest": save.digest.hex() if save.is_whole else "",
            "job": terms.job,
            "hosts": terms.hosts,
            "world": terms.world,
            "nodes": [save.indexes[host].origin if host in save.shares else "" for host in range(terms.hosts)],
            "whole": save.is_whole,
            "missing_ranks": list(save.missing_ranks),
            "why": incompleteness(save),
            "available": save.is_whole and all(reachable),
            "was_stored": save.head is not None and view.was_stored(save.head),
            "shares": [str(position_of(save.indexes[host].name)) for host in save.shares],
            "durable": save.is_whole and view.has_copies(records),
            "copies": min((len(view.backlog.receipts(record)) for record in records), default=0),
            "size": save.size,
            "files": sum(share.files for share in save.shares.values()),
            "time": save.time_ms / 1000,
            "continued": is_continued(save, rollback, filter(view.is_available, snapshots)),
            "abandoned": is_abandoned(save, rollback),
            "rolled_back": bool(save.rolled_back_ms),
        }

    def run(self, health: RunHealth, stream: JsonObject, user: int | None) -> RunRow | RunDetails:
        """Describe a run whose newest snapshot has the row `stream`. With a `user`, add the attempts."""
        facts = health_facts(health, is_recent(self.view, health.name), self.view.ctx.now_ms)
        row: RunRow = {**self._run_summary(health, stream), **facts}
        if user is None:
            return row
        details: RunDetails = {**row, "attempts": [attempt_facts(attempt, user) for attempt in health.attempts]}
        return details

    def _run_summary(self, health: RunHealth, stream: JsonObject) -> RunSummary:
        """Describe a run's newest snapshot or save, which only its writer may have."""
        row: RunSummary = {
            "name": health.name,
            "state": health.state,
            "node": health.node,
            "exit_code": health.exit_code,
            "step": stream["step"],
            "checkpoint": stream["checkpoint"],
            "time": stream["time"] or health.seen_ms / 1000,
            "bytes": stream["bytes"],
            "copies": stream["copies"],
            "durable": stream["durable"],
        }
        self._add_save(row)
        if (current := health.current) is not None and (current.name != row["checkpoint"] or not current.name):
            row |= {"step": current.step, "checkpoint": current.name}
        if current is not None and not current.name:
            row |= {"time": current.saved_ms / 1000, "copies": 0, "durable": False}
            row["bytes"] = max(row["bytes"], current.size_bytes)
        return row

    def _add_save(self, row: RunSummary) -> None:
        """Describe a multi-host run by its newest whole save, unless one host has continued it since."""
        view, prefix = self.view, stream_of(row["name"])
        if (save := save_rollback.current_save(view, prefix)) is None:
            return
        row["checkpoint"] = save.name.removeprefix(f"{prefix}/")
        row["step"] = step_of(row["checkpoint"])
        row["bytes"], row["time"] = row["bytes"] + save.size, max(row["time"], save.time_ms / 1000)
        row["copies"] = min(row["copies"], *(len(view.backlog.receipts(record)) for record in save.records))
        row["durable"] &= self.is_durable(save.records[-1])
