"""Starts a worker for each job that names this node, and restarts a worker that dies.

A worker is a separate process, so that it shares neither memory, the GIL nor database locks with the agent.
"""

import asyncio
import json
import subprocess
import time
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from node.base.host.interpreter import python_running
from node.base.ipc.errors import ApiError
from node.copying.bucket_jobs.jobs import FAILED, OVER, State, TransferError, TransferJob
from node.copying.bucket_jobs.permissions import allowed
from node.copying.bucket_jobs.state_records import publish_state, states_of
from node.copying.mirror.permissions import node_access
from protocol.effects import Report
from protocol.errors import Code

if TYPE_CHECKING:
    from node.context.context import AgentContext

POLL_SECONDS = 0.25  # between checks that the worker is alive and its permissions are unchanged
SETTLE_SECONDS = 5.0  # after startup, to learn which nodes are alive and which jobs have ended
ORDER_SECONDS_MAX = 30 * 86_400  # a returning node does not resume older jobs
CRASHES_MAX = 3  # consecutive worker crashes without progress
WORKERS_MAX = 8  # each has up to 160 threads; the systemd unit allows 2,048


class JobSupervisor:
    """Starts and restarts this node's transfer worker processes. Runs on the agent's event loop."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._runs: dict[str, str] = {}  # by job slot
        self._workers = 0

    def on_job(self, place: str, content: Any) -> None:
        with suppress(ValueError):  # a job from a later release: the requester sees that this node does not answer
            order = TransferJob.read(content)
            is_due = not order.ended and time.time() - order.at < ORDER_SECONDS_MAX
            if is_due and order.run != self._runs.get(place) and self._context.node in order.nodes:
                self._runs[place] = order.run
                self._context.spawn(self._serve(place, order))

    async def _serve(self, place: str, order: TransferJob) -> None:
        context = self._context
        if time.time() - order.at > time.monotonic() - context.started:
            await asyncio.sleep(context.started + SETTLE_SECONDS - time.monotonic())
        states = states_of(context, place, order)
        own = self._own(place, order)
        if own.phase == FAILED or any((state.view, state.phase) == (own.view, OVER) for state in states.values()):
            return
        message = f"transfer of {order.source} to {order.destination} started, as requested by {order.who}"
        context.report(Report("info", "transfer_started", message))
        self._workers += 1
        try:
            await self._keep_working(place, order)
        except (TransferError, ValueError, OSError) as error:
            message = f"the transfer requested by {order.who} failed here: {error}"
            context.report(Report("warning", "transfer_refused", message))
            own = self._own(place, order)
            own.phase, own.trouble = FAILED, str(error)
            with suppress(ApiError):
                await publish_state(context, place, own)
        finally:
            self._workers -= 1

    def _own(self, place: str, order: TransferJob) -> State:
        return states_of(self._context, place, order).get(self._context.node, State(order.run))

    async def _keep_working(self, place: str, order: TransferJob) -> None:
        if self._workers > WORKERS_MAX:
            raise TransferError(f"the node already runs {WORKERS_MAX} transfers", Code.LIMIT_EXCEEDED)
        deaths = moved = 0
        while not await self._run_worker(place, order):
            earlier, moved = moved, self._own(place, order).copied_bytes
            if (deaths := 0 if moved > earlier else deaths + 1) >= CRASHES_MAX:
                raise TransferError(
                    f"the worker process has died {CRASHES_MAX} times; see the agent's log", Code.PROGRAM_FAILED
                )

    async def _run_worker(self, place: str, order: TransferJob) -> bool:
        """Run the worker once and return whether it exited normally. Kills it if its permissions change."""
        context, given = self._context, await asyncio.to_thread(self._worker_argument, place, order)
        command, fleet = [*python_running("node.copying.bucket_jobs.worker"), given], context.fleet
        with subprocess.Popen(command, stdin=subprocess.PIPE, env=context.env) as worker:  # noqa: ASYNC220
            try:
                while worker.poll() is None:
                    before, fleet = fleet, context.fleet
                    if before is not fleet and given != await asyncio.to_thread(self._worker_argument, place, order):
                        break
                    await asyncio.sleep(POLL_SECONDS)
            finally:
                worker.kill()
        return worker.returncode == 0

    def _worker_argument(self, place: str, order: TransferJob) -> str:
        """Return the worker's job, bucket and permissions as JSON. Raises TransferError and ValueError."""
        context = self._context
        routing = context.fleet.routing_for(context.node)
        location = allowed(routing, order.of_node(context.node).url, writes=not order.down)
        rights = node_access(context)._replace(who=order.who or "somebody")._asdict()
        where = {"directory": str(context.directory.absolute()), "place": place, "run": order.run}
        return json.dumps({**where, "location": asdict(location), "access": rights})
