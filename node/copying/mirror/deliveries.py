"""Copies each finished artifact to the remote directories (targets) that its kind lists in the setting `send_to`.

The node that created the artifact sends it, or a node with a replica while that one is down. Each verified delivery is
recorded for all nodes as `spore/sent/…`. A `node.commands.workflows.delivery_worker` process transfers the bytes.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from hashlib import sha256
from itertools import batched
from typing import TYPE_CHECKING

from node.peers.content.stream import sentence_of
from node.saves.frameworks import SILENT_SECONDS
from protocol.clock import version_ms
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND, Target
from protocol.names import called, folder_name, is_incomplete
from protocol.streams.marks import as_archive, is_directory
from protocol.values import OPEN_MARK, Record, size_of_all

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import TargetRow
    from node.context.context import AgentContext

POLL_SECONDS = 2.0  # between scans for undelivered artifacts
REST_SECONDS = 0.01  # minimum pause per scanned artifact, many times the cost of scanning it
RETRY_SECONDS_MAX = 60.0  # cap of the backoff after failures
SETTLED_INTERVALS = 2  # gossip intervals after startup until membership and delivery records are current
BATCH = 200  # artifacts per worker process
PAGE = 100  # records read per turn of the event loop
EGRESS_SHARE = 2  # over SSH, a worker uses at most half of this node's egress limit


WORKER_FAILED = Reason(Code.PROGRAM_FAILED, "the delivery worker failed; see the agent's log")


def receipt_name(target: Target, record: Record, targets: Iterable[Target]) -> str:
    """Name the record that marks an artifact as delivered. It hashes the target's address, not its name or key.

    The user and the port count only if they must tell `targets` apart, so that older receipts stay valid.
    """
    place = _place_of(target)
    if target.ssh and any(other != target and _place_of(other) == place for other in targets):
        place += [target.ssh.user, target.ssh.port]
    return f"{RESERVED_KIND}/sent/{sha256(json.dumps([*place, record.name]).encode()).hexdigest()[:32]}"


def _place_of(target: Target) -> list[object]:
    return [target.ssh.host if target.ssh else target.node, target.path, sorted(target.paths.items())]


def is_complete(record: Record, now_ms: int) -> bool:
    """Return whether an artifact is finished. A run that stopped updating counts: a killed job never marks it final."""
    goes_on = OPEN_MARK in record.meta and now_ms - version_ms(record) < SILENT_SECONDS * 1000
    return not (goes_on or is_incomplete(record.name))


class Deliveries:
    """Copies artifacts to their `send_to` targets, with one task each, so that an unreachable one delays no other."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self.standing: dict[str, TargetRow] = {}  # status by target name

    def follow_fleet(self) -> None:
        for name in {name for kind in self._context.fleet.kinds for name in kind.send_to} - self.standing.keys():
            self.standing[name] = {"target": name, "pending": 0, "pending_bytes": 0, "sent_at": None, "why": ""}
            self._context.spawn(self._context.persist(self.deliver, name))

    async def deliver(self, name: str) -> None:
        context, facts, pause = self._context, self.standing[name], POLL_SECONDS
        while kinds := [kind.name for kind in context.fleet.kinds if name in kind.send_to]:
            target = context.fleet.targets[name]
            due, seen = await self._due(target, kinds)
            facts["pending"] = len(due)
            facts["pending_bytes"] = size_of_all(due)
            why = NO_REASON
            for batch in batched(due, BATCH, strict=False):
                refusal, away = await self._send(name, target, batch)
                why = refusal or why
                if away:
                    break
            if why and why != facts["why"]:
                message = f"{facts['pending']} artifact(s) are waiting for the target {name}: {why}"
                context.report(Report("warning", "not_sent", message))
            facts["why"], pause = why, min(2 * pause, RETRY_SECONDS_MAX) if why else POLL_SECONDS
            await asyncio.sleep(max(pause, seen * REST_SECONDS))
        del self.standing[name]

    async def _due(self, target: Target, kinds: list[str]) -> tuple[list[Record], int]:
        """Return the artifacts that this node must still send to the target, and how many were scanned."""
        due, seen = [], 0
        targets = self._context.fleet.targets.values()
        async for record in self._artifacts(kinds):
            seen += 1
            if self._is_ours(record):
                receipt = self._context.core.ctx.current(receipt_name(target, record, targets))
                sent = dict(receipt.meta).get("stamp", -1) if receipt else -1
                delivered = isinstance(sent, int) and sent >= record.hlc
                if not delivered and is_complete(record, self._context.now_ms()):
                    due.append(record)
        return due, seen

    async def _artifacts(self, kinds: list[str]) -> AsyncIterator[Record]:
        """Yield the newest version of each name. A directory from before `send_to` was set may be a snapshot."""
        queries = self._context.manifest.queries
        view = self._context.core.streams
        for kind in kinds:
            async for page in queries.all_artifacts(f"{kind}/*", PAGE):
                for listed in page:
                    yield listed.record
        for name in sorted({called(index.name) for index in await queries.directory_indexes() if index.kind in kinds}):
            await asyncio.sleep(0)
            archive = view.ctx.current(folder_name(name))
            for index in view.snapshots(name)[:1]:
                if is_directory(index) and (archive is None or archive.order < index.order):
                    yield as_archive(index)

    def _is_ours(self, record: Record) -> bool:
        context = self._context
        members = context.core.members
        if context.core.ctx.scope is not None:  # the members that hold a guest's artifacts deliver them
            return False
        if record.origin == context.node or record.origin in members.alive:
            return record.origin == context.node
        if time.monotonic() - context.started < SETTLED_INTERVALS * context.fleet.routing.gossip_interval_seconds:
            return False
        holders = {holding.node for holding in context.manifest.holdings(record.digest)}
        return context.node in holders and not any(node < context.node and members.is_alive(node) for node in holders)

    async def _send(self, name: str, target: Target, records: Sequence[Record]) -> tuple[Reason, bool]:
        """Send a batch of artifacts in a subprocess. Return the last error, and whether the subprocess failed."""
        from node.base.host.interpreter import python_running

        context, pipe = self._context, asyncio.subprocess.PIPE
        egress = context.core.ctx.egress_bytes_per_second
        order = {
            "directory": str(context.directory),
            "cluster": context.fleet.cluster,
            "name": name,
            "target": asdict(target),
            "artifacts": [(record.name, record.size) for record in records],
            "free_bytes_min": 2 * context.fleet.routing_for(context.node).min_free_bytes,
            "bytes_per_second": egress // EGRESS_SHARE if egress and target.ssh else None,
        }
        worker = await asyncio.create_subprocess_exec(
            *python_running("node.commands.workflows.delivery_worker"), stdin=pipe, stdout=pipe
        )
        assert worker.stdin and worker.stdout  # noqa: PT018 - for the type checker
        why = NO_REASON
        try:
            worker.stdin.write(json.dumps(order).encode())
            worker.stdin.close()
            async for line in worker.stdout:
                number, refusal, kept = json.loads(line)
                if refusal:
                    code = Code.PEER_UNREACHABLE if number is None else Code.TRANSFER_FAILED
                    why = Reason(code, sentence_of(refusal))
                else:
                    await self._sent(name, target, records[number], kept)
            failed = bool(await worker.wait())
            return why or (WORKER_FAILED if failed else NO_REASON), failed
        finally:
            with suppress(ProcessLookupError):
                worker.kill()
            await worker.wait()

    async def _sent(self, name: str, target: Target, record: Record, kept: int) -> None:
        receipt = receipt_name(target, record, self._context.fleet.targets.values())
        await self._context.ask(lambda number: Declare(number, receipt, (("stamp", record.hlc),)))
        facts = self.standing[name]
        facts["pending"] -= 1
        facts["pending_bytes"] -= record.size
        facts["sent_at"] = time.time()
        message = f"{record.name} is verified at {name}" + f"; {kept} conflicting files there were kept" * bool(kept)
        self._context.report(Report("warning" if kept else "info", "sent", message))
