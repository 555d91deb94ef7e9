"""Polls for preemption notices, and makes the agent evacuate its data when one arrives."""

import asyncio
import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.agent.lifecycle.before_shutdown import send_last_writes
from node.agent.lifecycle.worker_notice import WorkerNotice
from node.agent.preemption.monitor import NoticePoller, notice_seconds, sources_for
from node.agent.preemption.notice import PreemptionNotice
from node.agent.preemption.schedule import ShutdownSchedule
from node.agent.preemption.system import POWER_SECONDS, SOURCE, SystemShutdown
from node.base.host.init_system import STOP_SECONDS, is_online, is_rebooting
from node.config.storages import PRIVATE_CLUSTER
from protocol import events as e
from protocol.effects import Report

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import Notices

CHECK_SECONDS_MIN = 0.05  # a flush that would end this much early is not worth another timer


class PreemptionMonitor:
    """Watches for spot preemption notices, and calls `go` when it is time for the last upload before shutdown.

    Raises ValueError if an environment variable is invalid.
    """

    def __init__(self, agent: Agent, workers: WorkerNotice, go: Callable[[], None]) -> None:
        self._agent = agent
        self._workers = workers
        self._go = go
        self._going: asyncio.TimerHandle | None = None
        provider = agent.host.provider or ""
        self._system = SystemShutdown(provider, self._shutdown_seconds)
        self._delaying: asyncio.Task[None] | None = None
        self.signal_seconds = notice_seconds(agent.env)
        self.ending = ShutdownSchedule(time.time, self._begin_plan, self._hurry, self._withdrawn, self._go_in)
        sources = sources_for(provider, agent.env, self._system.has_not_begun)
        if is_online():
            sources[SOURCE] = self._system
        self.watching = NoticePoller(
            sources,
            on_notice=lambda name, coming: agent.call_from_thread(self._noticed, name, coming),
            on_spot=lambda why: agent.call_from_thread(agent.found_spot, why),
            on_report=agent.report_from_thread,
        )

    def start(self) -> None:
        self.watching.start()

    def stop(self) -> None:
        self.watching.stop()
        self._stop_delaying()
        if self._going is not None:
            self._going.cancel()

    def signalled(self) -> None:
        """Handle SIGUSR1, by which a batch system announces the end of the job."""
        why = f"SIGUSR1: the job ends in about {self.signal_seconds:g} s"
        self.ending.noticed("signal", PreemptionNotice(time.time() + self.signal_seconds, why))

    def facts(self) -> Notices:
        blind = dict(sorted(self.watching.blind.items()))
        facts: Notices = {"watched": sorted(self.watching.sources), "coming": self.ending.facts(), "blind": blind}
        if self._may_be_preempted and (warning := self._system.warning(self._flush_seconds)):
            facts["shutdown_warning"] = warning
        return facts

    def budget_seconds(self) -> float:
        """Return how long the final flush may take. If logind's delay was too short, it gets the rest of the notice."""
        was_cut_short = self._delaying is not None and not self._delaying.done()
        return self.ending.budget_seconds(math.inf if was_cut_short and self._may_be_preempted else self._flush_seconds)

    @property
    def _flush_seconds(self) -> float:
        return self._agent.fleet.flush_seconds(self._agent.node)

    @property
    def _is_ephemeral(self) -> bool:
        return self._agent.host.ephemeral

    @property
    def _may_be_preempted(self) -> bool:
        is_private = self._agent.fleet.cluster == PRIVATE_CLUSTER
        return self._is_ephemeral or is_private or self._system.provider in POWER_SECONDS

    async def machine_goes(self) -> bool:
        """Whether the disk may be lost once the agent stops. It survives a reboot, and a persistent node's shutdown."""
        sources = self.ending.sources
        if sources - {SOURCE}:
            return True
        if not self._is_ephemeral:
            return False
        return not (SOURCE in sources and await asyncio.to_thread(is_rebooting))

    def _shutdown_seconds(self) -> float:
        """Return the notice period of a shutdown. It never shortens the grace period that SIGTERM alone would give."""
        provider = self._system.provider
        is_ordinary = provider in self.watching.sources and not self._is_ephemeral  # that source reports a preemption
        seconds = STOP_SECONDS if is_ordinary else POWER_SECONDS.get(provider, STOP_SECONDS)
        return max(seconds, self._flush_seconds)

    def _noticed(self, source: str, notice: PreemptionNotice | None) -> None:
        if source == SOURCE:
            self._stop_delaying()
        self.ending.noticed(source, notice)
        if source == SOURCE and notice is not None:
            self._delaying = self._agent.spawn(self._delay_shutdown())

    def _stop_delaying(self) -> None:
        if self._delaying is not None:
            self._delaying.cancel()
            self._delaying = None

    async def _delay_shutdown(self) -> None:
        """Release the lock once new data is uploaded. An agent that is already stopping keeps it until it exits."""
        runs = self._agent.runs
        until = time.monotonic() + self.ending.budget_seconds(math.inf)
        try:
            await send_last_writes(self._agent, until)
            if await self._workers.wait():
                await send_last_writes(self._agent, until)
        finally:
            if not (runs.is_leaving or runs.writers_ended):
                self._system.release()

    def _begin_plan(self, seconds_left: float, why: str) -> None:
        self._agent.limits.lift(self)
        self._agent.post(e.Notice(self._agent.ms_after(seconds_left), why))
        self._agent.ingestor.has_notice = True
        self._agent.ingestor.end_waits()
        self._agent.ingestor.torn.hurry()
        self._workers.give(seconds_left)

    def _hurry(self, seconds: float, why: str) -> None:
        self._agent.report(Report("warning", "notice", why))
        self._agent.ingestor.end_waits()
        self._agent.post(e.Flush(0, self._agent.ms_after(seconds), leave=False))

    def _withdrawn(self, why: str) -> None:
        self._workers.withdraw()
        self._agent.limits.restore(self)
        self._agent.ingestor.has_notice = False
        self._agent.post(e.Notice(0, why))

    def _go_in(self, seconds: float | None) -> None:
        """Schedule the shutdown flush in `seconds`, replacing an earlier schedule. None cancels it."""
        self._agent.runs.preempted = seconds is not None
        self._agent.runs.announce_news()
        if self._going is not None:
            self._going.cancel()
        self._going = None if seconds is None else self._agent.loop.call_later(seconds, self._go_when_due)

    def _go_when_due(self) -> None:
        """Start the final flush, unless `flush_seconds` would end it before the deadline. A trainer may still save."""
        agent = self._agent
        early_seconds = self.ending.budget_seconds(math.inf) - self.ending.budget_seconds(self._flush_seconds)
        if self.ending.end is not None and early_seconds > CHECK_SECONDS_MIN:
            self._going = agent.loop.call_later(early_seconds, self._go_when_due)
        else:
            self._go()
