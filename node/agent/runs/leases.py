"""The leases of `spore run`: one live writer per run, and the state in which each run ended.

    spore/runs/watch/NAME         the lease: `state`, the writer's random `token`, and at the end its `exit` code
    spore/runs/watch/NAME/seat-H  the lease of one host of a multi-host run, with its `note` for the other hosts

`protocol.leases.tenure` has the procedures that take and conclude a lease. This module tracks which ones are live.
"""

import asyncio
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from node.base.ipc.errors import ApiError
from node.base.ipc.runs import INTERRUPTED, RUNNING, SEAT, STOPPED
from node.context import procedures
from node.context.polling import wait_at_most
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Declare
from protocol.leases import tenure
from protocol.leases.procedures import Procedure, catch_up_with_listings
from protocol.leases.quorum import Quorum, register_vote
from protocol.leases.tenure import Granted, LiveElsewhere, NoMajority, Overtaken
from protocol.runs.reports import ATTEMPT
from protocol.streams import lease_record as leases
from protocol.streams import order
from protocol.streams.lease_record import LEASES, Result
from protocol.values import Hlc, NodeId, Record, text_in

if TYPE_CHECKING:
    from node.context.context import AgentContext
    from protocol.streams.view import StreamView

SILENT_SECONDS = 10.0  # a writer renews its lease within two seconds; after this long, it was killed or suspended
VOTE_SECONDS = 5.0  # between the steps of `register_vote`
SAME_SIGNAL_SECONDS = 1.5  # for a writer to report that it got the signal that stops the agent


@dataclass(slots=True)
class Tenure:
    """An attempt that took its lease from this agent process."""

    token: str
    term: Hlc  # 0 if this node had not caught up
    forced: bool = False
    final: Record | None = None  # the durable snapshot that its command ended with
    is_reverted: bool = False  # its command has started over, so not even a flush that is under way sets the result


class RunLeases:
    """Grants, renews and ends the leases of the `spore run` commands on this node."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._timer = procedures.AgentTimer(context)
        self._expiries: dict[str, asyncio.TimerHandle] = {}  # by the name of each run that is live here
        self._news = asyncio.Event()
        self._stopping: set[str] = set()  # the live runs whose command was asked to stop
        self._notes: dict[str, tuple[str, str]] = {}  # the token and latest note of each seat that is live here
        self._ending: set[str] = set()  # the runs whose end is being written
        self.tenures: dict[str, Tenure] = {}  # by the name of the lease
        self._has_caught_up = False  # at the last attempt
        self.was_listing = False  # that attempt failed while this guest's listing of its scope still advanced
        self.preempted = False  # a notice with a deadline is in force, so every run is about to stop
        self.is_leaving = False  # the agent shuts down, and must soon learn whether each command stops too
        self.writers_ended = False  # `spore run` is about to stop this agent, and nothing else writes on this machine

    def delays_exit(self, stopped_at: float = 0.0) -> bool:
        """Whether the agent, whose shutdown began at this monotonic time, must stay for a command's last save."""
        undecided = time.monotonic() - stopped_at < SAME_SIGNAL_SECONDS
        return bool(self._expiries if self.preempted or undecided else self._stopping)

    def lease(self, run: str) -> Record | None:
        return self._context.core.ctx.current(LEASES + run)

    def held_lease(self, run: str, token: str) -> Record | None:
        """Return a run's lease if an attempt still has it."""
        lease = self.lease(run)
        return lease if lease is not None and ("token", token) in lease.meta else None

    def require_lease(self, run: str, token: str) -> None:
        """Raise ApiError unless an attempt still has a run's lease."""
        if self.held_lease(run, token) is None:
            raise ApiError(f"another attempt has taken over {run}", code=Code.CONFLICT)

    def state_of_attempt(self, run: str, token: str) -> str:
        """Return an attempt's state, or "" if the run has had another attempt since."""
        lease = self.held_lease(run, token)
        return self.state(lease) if lease else ""

    def state(self, lease: Record) -> str:
        """Return a run's state. A run whose node is down is interrupted, although its lease cannot say so."""
        context, state = self._context, text_in(lease.meta, "state")
        here = lease.origin == context.node
        live = (
            lease.name.removeprefix(LEASES) in self._expiries if here else context.core.members.is_alive(lease.origin)
        )
        return INTERRUPTED if state == RUNNING and not live else state

    def live_here(self) -> set[str]:
        """Return the runs whose `spore run` is live on this node."""
        return {name for name in self._expiries if SEAT not in name}

    def live_node(self, run: str) -> NodeId:
        """Return the node on which a run is live, or ""."""
        lease = self.lease(run)
        return lease.origin if lease is not None and self.state(lease) == RUNNING else ""

    async def caught_up(self, run: str, seconds: float) -> bool:
        """Wait until this node has all the records of a run that enough peers had when this call began."""
        since_ms = self._timer.now_ms()
        procedure = catch_up_with_listings(self._view, self._timer, int(seconds * 1000), run)
        self._has_caught_up = await self._execute(procedure)
        self.was_listing = not self._has_caught_up and self._view.is_listing(since_ms, run)
        return self._has_caught_up

    def absent(self) -> list[NodeId]:
        """Return the persistent nodes that are not alive, and so may know a run that the others do not."""
        return sorted(Quorum.of(self._view).absent)

    async def conclude(self, run: str, final: Record) -> Reason:
        """Make a durable snapshot the result of a run's attempt. Returns why another attempt may have replaced it."""
        lease = self.lease(run)
        if lease is None or (run not in self.tenures and run not in self._expiries):
            return NO_REASON  # a plain watch, or another host's
        own = self.tenures.setdefault(run, Tenure(text_in(lease.meta, "token"), 0))  # the agent has restarted
        why = await self._execute(tenure.conclude(self._view, self._timer, run, own.token, own.forced))
        if not why:
            own.final = final
        return why

    async def revert(self, run: str, name: str, start: Record) -> None:
        """Make the snapshot that a live attempt began with the result of a watch, also if the attempt never ends.

        A further directory gets a lease that only states this result. Raises ApiError.
        """
        lease = self.lease(run)
        # After a restart, the agent has no tenure, and may have ended the lease before the attempt has renewed it.
        own_meta = lease.meta if lease is not None and lease.origin == self._context.node else ()
        if text_in(own_meta, "state") in (RUNNING, INTERRUPTED):
            self.tenures.setdefault(run, Tenure(text_in(own_meta, "token"), 0))
        own = self.tenures.get(run)
        if own is not None and not await self.renew(run, own.token, stopping=True):
            own.is_reverted = True
            result = order.result_for(self._view, name, start, own.term)
            await self._write(name, own.token, RUNNING if name == run else STOPPED, result=result)

    async def acquire(self, run: str, token: str, force: bool = False) -> None:
        """Take a run's lease, unless its writer proves to be alive. Raises ApiError."""
        forced = force or SEAT in run  # a job's first host has the lease that orders its saves
        outcome = await self._execute(tenure.acquire(self._view, self._timer, run, token, self._has_caught_up, forced))
        self.tenures[run] = Tenure(token, _require_granted(run, outcome).term)
        self._keep_live(run, token)

    async def renew(self, run: str, token: str, stopping: bool) -> NodeId:
        """Keep a lease, and answer a claim on it. Returns the node that has taken it over, or ""."""
        lease = self.lease(run)
        if lease is not None and ("token", token) not in lease.meta:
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
        lease = self.held_lease(run, token)
        if lease is None or ("state", RUNNING) not in lease.meta:
            return
        if run not in self._ending and ("note", note) not in lease.meta:
            self._notes[run] = token, note
            await self._write(run, token, RUNNING)

    async def await_news(self, until: float) -> None:
        """Wait until a monotonic time, or until there may be news for a writer."""
        await wait_at_most(self._news, until - time.monotonic())

    def announce_news(self) -> None:
        self._news.set()
        self._news.clear()

    def is_claimed(self, run: str) -> bool:
        return tenure.is_claimed(self._view, run)

    async def end(self, run: str, token: str, state: str, code: int) -> None:
        """Record how a run ended, unless another writer has taken it over. Raises ApiError."""
        lease = self.lease(run)
        ours = lease is not None and ("token", token) in lease.meta
        self._ending.add(run)
        try:
            if ours:
                await self._write(run, token, state, code, self._result(run, token))
        finally:
            if state != INTERRUPTED and (own := self.tenures.get(run)) and own.token == token:
                del self.tenures[run]
            self._ending.discard(run)
            if ours or lease is None or lease.origin != self._context.node:
                self._forget(run)

    async def keep_vote(self) -> None:
        while True:
            await asyncio.sleep(VOTE_SECONDS)
            if (step := register_vote(self._view)) is not None:
                self._context.post(step)

    async def end_abandoned(self) -> None:
        """End the leases that nobody renews after this agent has started. Other nodes would show those runs as live."""
        known = await self._context.manifest.queries.beginning(LEASES)
        own = [lease for lease in known if lease.origin == self._context.node and ("state", RUNNING) in lease.meta]
        del known  # the records of all runs
        await asyncio.sleep(SILENT_SECONDS)
        for lease in own:
            run = lease.name.removeprefix(LEASES)
            if ATTEMPT not in run and self.lease(run) == lease and run not in self._expiries:
                with suppress(ApiError):
                    await self._write(run, text_in(lease.meta, "token"), INTERRUPTED)

    def _result(self, run: str, token: str) -> Result | None:
        own = self.tenures.get(run)
        if own is None or own.token != token or own.final is None or own.is_reverted:
            return None
        return order.result_for(self._view, run, own.final, own.term)

    async def roll_back(self, run: str, index: Record | None, for_saves: Callable[[], list[Declare]]) -> None:
        """Make a snapshot the one that the next attempt continues. Raises ApiError, also if the run is live.

        `for_saves` builds the events that concern the run's multi-host saves. Without an `index`, only those apply.
        """
        procedure = tenure.roll_back(self._view, self._timer, run, secrets.token_hex(8), index, for_saves)
        _require_granted(run, await self._execute(procedure))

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

    async def _write(self, run: str, token: str, state: str, code: int = -1, result: Result | None = None) -> None:
        """Write a lease with its attempt's latest note, which may be newer than the last committed record."""
        writer, note = self._notes.get(run, ("", None))
        exit_code = code if code >= 0 else None
        event = leases.written(self._view.ctx, run, token, state, exit_code, note if writer == token else None, result)
        await procedures.declare(self._context, event)

    @property
    def _view(self) -> StreamView:
        return self._context.core.streams

    async def _execute[T](self, procedure: Procedure[T]) -> T:
        return await procedures.execute(self._context, procedure)


def _require_granted(run: str, outcome: Granted | LiveElsewhere | Overtaken | NoMajority) -> Granted:
    name = run.partition(SEAT)[0]
    if isinstance(outcome, LiveElsewhere):
        what = f"this host of the run {name}" if SEAT in run else f"the run {name}"
        message = f"{what} is live on {outcome.node}; stop it there first, or use another --name"
        raise ApiError(message, code=Code.CONFLICT)
    if isinstance(outcome, Overtaken):
        message = f"this node has only now heard of another attempt of the run {name}; see `spore runs`, and try again"
        raise ApiError(message, code=Code.CONFLICT)
    if isinstance(outcome, NoMajority):
        message = f"cannot tell whether {name} is live elsewhere, because too few nodes answer; see `spore peers`"
        raise ApiError(message, code=Code.PEER_UNREACHABLE)
    return outcome
