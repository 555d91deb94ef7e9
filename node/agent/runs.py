"""The leases of `spore run`: one live writer per run, and the state in which each run ended.

    spore/runs/watch/NAME         the lease: `state`, the writer's random `token`, and at the end its `exit` code
    spore/run-claims/watch/NAME   written by a node that wants the lease; a live writer answers by rewriting the lease
    spore/runs/watch/NAME/seat-H  the lease of one host of a multi-host run, with its `note` for the other hosts

The lease with the highest term wins on every node (see `protocol.streams.leases`). A writer that finds another token in
it stops its command, so two writers that start at the same time or on both sides of a partition become one as soon as
their nodes can talk.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from node.ipc.errors import ApiError
from node.ipc.runs import INTERRUPTED, RUNNING, SEAT, STOPPED
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import CatchUp, Declare
from protocol.fleet import RESERVED_KIND
from protocol.streams import holding, leases, order
from protocol.streams.leases import LEASES, Lease, Result
from protocol.values import Hlc, NodeId, Record, text_in

if TYPE_CHECKING:
    from node.runtime.context import AgentContext

CLAIMS = f"{RESERVED_KIND}/run-claims/watch/"
POLL_SECONDS = 0.05
SILENT_SECONDS = 10.0  # a writer renews its lease twice a second; one that is silent this long was killed or suspended
# How long a writer has to answer a claim: on this node, on a live node, and on a node that seems to be down.
ANSWER_HERE_SECONDS, ANSWER_ALIVE_SECONDS, ANSWER_DOWN_SECONDS = 3.0, 15.0, 1.0
SAME_SIGNAL_SECONDS = 1.5  # for a writer to report that it got the signal that stops the agent
PROBE_SECONDS_MAX = 1.0  # between requests for the peers' sketches
CONCLUDE_SECONDS = 0.5  # to hear of a later attempt, before the last snapshot of this one is called safe
CONCLUDE_GUEST_SECONDS = 3.0  # more for a guest that has no answer yet; its link may be slow
ANNOUNCE_SECONDS = 5.0  # for the peers to hear of a new term
STRAGGLERS_SECONDS = 2.0  # for the remaining peers once enough have answered; a destroyed one never does


@dataclass(slots=True)
class Tenure:
    """An attempt that took its lease from this agent process."""

    token: str
    term: Hlc  # 0 if this node had not caught up
    forced: bool = False
    final: Record | None = None  # the durable snapshot that its command ended with


class RunLeases:
    """Grants, renews and ends the leases of the `spore run` commands on this node."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._expiries: dict[str, asyncio.TimerHandle] = {}  # by the name of each run that is live here
        self._stopping: set[str] = set()  # the live runs whose command was asked to stop
        self._notes: dict[str, tuple[str, str]] = {}  # the token and latest note of each seat that is live here
        self._ending: set[str] = set()  # the runs whose end is being written
        self.tenures: dict[str, Tenure] = {}  # by the name of the lease
        self._has_caught_up = False  # at the last attempt
        self.preempted = False  # a notice with a deadline is in force, so every run is about to stop
        self.writers_ended = False  # `spore run` is about to stop this agent, and nothing else writes on this machine

    def delays_exit(self, stopped_at: float = 0.0) -> bool:
        """Whether the agent, whose shutdown began at this monotonic time, must stay for a command's last save."""
        undecided = time.monotonic() - stopped_at < SAME_SIGNAL_SECONDS
        return bool(self._expiries if self.preempted or undecided else self._stopping)

    def lease(self, run: str) -> Record | None:
        return self._context.core.ctx.current(LEASES + run)

    def state(self, lease: Record) -> str:
        """Return a run's state. A run whose node is down is interrupted, although its lease cannot say so."""
        context, state = self._context, text_in(lease.meta, "state")
        here = lease.origin == context.node
        live = (
            lease.name.removeprefix(LEASES) in self._expiries if here else context.core.members.is_alive(lease.origin)
        )
        return INTERRUPTED if state == RUNNING and not live else state

    def live_node(self, run: str) -> NodeId:
        """Return the node on which a run is live, or ""."""
        lease = self.lease(run)
        return lease.origin if lease is not None and self.state(lease) == RUNNING else ""

    async def caught_up(self, seconds: float) -> bool:
        """Wait until this node has all the records that enough peers had when this call began."""
        self._has_caught_up = await self._catch_up(seconds)
        return self._has_caught_up

    async def _catch_up(self, seconds: float, stragglers_seconds: float = STRAGGLERS_SECONDS) -> bool:
        context, began, pause = self._context, time.monotonic(), POLL_SECONDS
        core, since_ms, probe_at = context.core, context.now_ms(), began
        while True:
            if time.monotonic() >= probe_at:
                context.post(CatchUp())
                probe_at = time.monotonic() + pause
                pause = min(PROBE_SECONDS_MAX, pause * 1.5) if core.members.sessions else POLL_SECONDS
            level, waited = core.anti_entropy.level_with(since_ms), time.monotonic() - began
            if self._are_enough(level) and (level >= {*core.members.sessions} or waited > stragglers_seconds):
                return True
            if waited > seconds:
                return False
            await asyncio.sleep(POLL_SECONDS / 2)

    def absent(self) -> list[NodeId]:
        """Return the persistent nodes that are not alive, and so may know a run that the others do not."""
        return sorted(node for node in self._keepers() if not self._context.core.members.is_alive(node))

    def _keepers(self) -> set[NodeId]:
        """Return the other persistent members. Until a peer answers, each such host in the hosts file may be one."""
        context, members = self._context, self._context.core.members
        listed = () if members.alive else context.fleet.hosts
        known = {*listed, *(node for node in members.peers if members.row(node))} - {context.node, *members.removed}
        return {node for node in known if not members.is_ephemeral(node) and not self._is_excluded(node)} or {
            node for node in known if not members.is_ephemeral(node) and not members.alive
        }

    def _is_excluded(self, node: NodeId) -> bool:
        row = self._context.core.members.row(node)
        return row.excluded if row is not None else self._context.fleet.host(node).excluded

    def _are_enough(self, level: set[NodeId]) -> bool:
        """Whether a majority of the persistent nodes is alive, and this node has the records of one of them."""
        members, keepers = self._context.core.members, self._keepers()
        if not keepers:
            return bool(level) or not members.has_contact()
        present, absent = self._count()
        return absent < present and not level.isdisjoint(keepers)

    def _count(self) -> tuple[int, int]:
        """Count the persistent nodes that are alive, including this one, and those that are not."""
        absent = len(self.absent())
        is_persistent = not self._context.core.members.is_ephemeral(self._context.node)
        return len(self._keepers()) - absent + is_persistent, absent

    async def conclude(self, run: str, final: Record) -> Reason:
        """Make a durable snapshot the result of a run's attempt. Returns why another attempt may have replaced it."""
        lease, tenure = self.lease(run), self.tenures.get(run)
        if lease is None or (tenure is None and run not in self._expiries):
            return NO_REASON  # a plain watch, or another host's
        tenure = self.tenures.setdefault(run, Tenure(text_in(lease.meta, "token"), 0))  # the agent has restarted
        is_informed = await self._hear_of_successor()
        lease = self.lease(run) or lease
        if text_in(lease.meta, "token") != tenure.token:
            return Reason(Code.CONFLICT, f"{lease.origin} has taken over the run")
        if leases.is_outnumbered(*self._count()) and not tenure.forced:
            why = "most persistent nodes cannot be reached, so another machine may have taken over the run"
            return Reason(Code.PEER_UNREACHABLE, why)
        if not (is_informed or tenure.forced):
            return Reason(Code.PEER_UNREACHABLE, "no member answers, so another machine may have taken over the run")
        tenure.final = final
        return NO_REASON

    async def _hear_of_successor(self) -> bool:
        """Catch up briefly. Returns False on a guest that no member has answered, even after a longer wait."""
        core, since_ms = self._context.core, self._context.now_ms()
        for seconds in (CONCLUDE_SECONDS, CONCLUDE_GUEST_SECONDS):
            await self._catch_up(seconds, CONCLUDE_SECONDS / 2)
            if not leases.is_hearsay(core.ctx, core.anti_entropy.level_with(since_ms)):
                return True
            if leases.is_outnumbered(*self._count()):
                break
        return False

    async def acquire(self, run: str, token: str) -> None:
        """Take a run's lease, unless its writer proves to be alive. Raises ApiError."""
        lease = self.lease(run)
        if lease is not None and text_in(lease.meta, "state") in (RUNNING, INTERRUPTED):
            await self._claim(run, lease)
        announces = self._has_caught_up and not leases.is_outnumbered(*self._count())
        announced = leases.next_term(self._context.core.ctx, run) if announces else 0
        await self._write(run, token, RUNNING, announced=announced)
        self.tenures[run] = Tenure(token, await self._start_term(run, token) if announces else 0)
        self._keep_live(run, token)

    async def _start_term(self, run: str, token: str) -> Hlc:
        """Start the announced term once the cluster has heard of it. Returns 0 if it has not. Raises ApiError."""
        core, since_ms = self._context.core, self._context.now_ms()
        is_heard = await self._catch_up(ANNOUNCE_SECONDS)
        lease = leases.current_lease(core.ctx, run)
        if lease is None or lease.token != token:
            message = f"the run {run.partition(SEAT)[0]} has just started elsewhere; stop it, or use another --name"
            raise ApiError(message, code=Code.CONFLICT)
        silent = leases.count_silent(core.members, self._keepers(), core.anti_entropy.level_with(since_ms))
        if not (is_heard and leases.may_start_term(*self._count(), silent)):
            return 0
        return (await self._declare(leases.started(run, lease))).hlc

    async def _claim(self, run: str, lease: Record) -> None:
        context, members, began = self._context, self._context.core.members, time.monotonic()
        if text_in(lease.meta, "state") == INTERRUPTED or members.has_left(lease.origin):
            return
        await self._declare(Declare(0, CLAIMS + run, (("lease", lease.hlc),)))
        while (newest := self.lease(run)) == lease or newest is None:
            elsewhere = ANSWER_ALIVE_SECONDS if members.is_alive(lease.origin) else ANSWER_DOWN_SECONDS
            if time.monotonic() - began > (ANSWER_HERE_SECONDS if lease.origin == context.node else elsewhere):
                return
            await asyncio.sleep(POLL_SECONDS)
        if text_in(newest.meta, "state") != INTERRUPTED:  # a writer that has just ended may have saved again
            what = f"this host of the run {run.partition(SEAT)[0]}" if SEAT in run else f"the run {run}"
            message = f"{what} is live on {newest.origin}; stop it there first, or use another --name"
            raise ApiError(message, code=Code.CONFLICT)

    async def renew(self, run: str, token: str, stopping: bool) -> NodeId:
        """Keep a lease, and answer a claim on it. Returns the node that has taken it over, or ""."""
        lease = self.lease(run)
        if lease is not None and text_in(lease.meta, "token") != token:
            return lease.origin
        state = text_in(lease.meta, "state") if lease is not None else INTERRUPTED
        if state not in (RUNNING, INTERRUPTED):
            return ""  # this request overlapped with `end`
        self._keep_live(run, token)
        if stopping:
            self._stopping.add(run)
        if state == INTERRUPTED or self.is_claimed(run):
            await self._write(run, token, RUNNING)
        return ""

    async def post(self, run: str, token: str, note: str) -> None:
        """Put a note into a lease, unless it has ended or another writer has it. Raises ApiError."""
        lease = self.lease(run)
        ours = lease is not None and ("token", token) in lease.meta and ("state", RUNNING) in lease.meta
        if lease is not None and ours and run not in self._ending and text_in(lease.meta, "note") != note:
            self._notes[run] = token, note
            await self._write(run, token, RUNNING)

    def is_claimed(self, run: str) -> bool:
        lease, claim = self.lease(run), self._context.core.ctx.current(CLAIMS + run)
        return lease is not None and claim is not None and ("lease", lease.hlc) in claim.meta

    async def end(self, run: str, token: str, state: str, code: int) -> None:
        """Record how a run ended, unless another writer has taken it over. Raises ApiError."""
        lease = self.lease(run)
        ours = lease is not None and text_in(lease.meta, "token") == token
        self._ending.add(run)
        try:
            if ours:
                await self._write(run, token, state, code, self._result(run, token))
        finally:
            if state != INTERRUPTED and (tenure := self.tenures.get(run)) and tenure.token == token:
                del self.tenures[run]
            self._ending.discard(run)
            if ours or lease is None or lease.origin != self._context.node:
                self._forget(run)

    def _result(self, run: str, token: str) -> Result | None:
        tenure = self.tenures.get(run)
        if tenure is None or tenure.token != token or tenure.final is None:
            return None
        return order.result_for(self._context.core.streams, run, tenure.final, tenure.term)

    async def roll_back(self, run: str, index: Record | None, for_saves: Callable[[], list[Declare]]) -> None:
        """Make a snapshot the one that the next attempt continues. Raises ApiError, also if the run is live.

        `for_saves` builds the events that concern the run's multi-host saves. Without an `index`, only those apply.
        """
        if not await self.caught_up(ANSWER_ALIVE_SECONDS):
            message = f"cannot tell whether {run} is live elsewhere, because too few nodes answer; see `spore peers`"
            raise ApiError(message, code=Code.PEER_UNREACHABLE)
        token = secrets.token_hex(8)
        await self.acquire(run, token)
        if not self.tenures[run].term:
            await self.end(run, token, STOPPED, -1)
            message = f"{run} was not rolled back, because too few nodes answer; see `spore peers`"
            raise ApiError(message, code=Code.PEER_UNREACHABLE)
        if index is not None:
            await self._declare(holding.before_rollback(index, self._context.now_ms()))
        for event in for_saves():
            await self._declare(event)
        self.tenures[run].final = index
        await self.end(run, token, STOPPED, -1)

    def _keep_live(self, run: str, token: str) -> None:
        if (expiry := self._expiries.get(run)) is not None:
            expiry.cancel()
        context = self._context
        self._expiries[run] = context.loop.call_later(
            SILENT_SECONDS, lambda: context.spawn(self.end(run, token, INTERRUPTED, -1))
        )

    def _forget(self, run: str) -> None:
        self._stopping.discard(run)
        self._notes.pop(run, None)
        if (expiry := self._expiries.pop(run, None)) is not None:
            expiry.cancel()

    async def _write(
        self, run: str, token: str, state: str, code: int = -1, result: Result | None = None, announced: Hlc = 0
    ) -> Hlc:
        """Write a lease, and return its timestamp.

        The lease keeps the run's last result, and its note, which may be newer than the last committed record.
        """
        ctx = self._context.core.ctx
        known = leases.current_lease(ctx, run) or Lease("", "")
        writer, note = self._notes.get(run) or (known.token, known.note)
        exit_code = code if code >= 0 else None
        lease = Lease(state, token, exit_code, note if writer == token else "", result or known.result)
        lease = replace(lease, announced=announced or known.announced)
        record = await self._declare(leases.written(ctx, run, lease))
        return record.hlc

    async def _declare(self, event: Declare) -> Record:
        answer = await self._context.ask(lambda number: replace(event, request=number))
        if answer.error:
            raise ApiError(answer.error)
        assert answer.record is not None, "the core answers a declaration with its record"
        return answer.record
