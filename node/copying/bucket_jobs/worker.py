"""The process that runs one node's share of a transfer. It exits when its agent does.

Workers that see the same directory split its files. A pass over the files starts when all agree on who is alive, so
that nothing is sent twice. If a worker dies, the others finish their shares and repeat the pass without it. If a worker
joins, they stop at once and restart with it.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from pathlib import Path

from node.base.host.daemon_calls import start_call, start_thread
from node.copying.bucket_jobs.directions import Direction
from node.copying.bucket_jobs.job_status import ANSWER_SECONDS, JobStatus
from node.copying.bucket_jobs.jobs import CLOSED, FAILED, MOVING, OVER, READY, SENT, State
from node.copying.bucket_jobs.local import prepared
from node.copying.bucket_jobs.partition import Partition
from node.copying.bucket_jobs.rpc_client import AgentRpc
from node.copying.bucket_jobs.runner import TRANSFER_ERRORS, TransferPass
from node.copying.mirror.endpoint.access import Access
from node.copying.mirror.endpoint.channel import ChannelBrokenError, EndpointError, reason
from node.objectstore.locations import Location

WAIT_SECONDS, POLL_SECONDS = 0.05, 0.25  # polling of the others' states: while waiting, and while copying
PUBLISH_SECONDS = 1.0  # between progress updates, per ten nodes, because each update reaches every node
AGREE_SECONDS = 10.0  # for all to agree on the members; then work proceeds and may be duplicated
STILL_SECONDS = 120.0  # stop waiting for a stalled node to begin an object: it may be waiting for this one


class _Ended(Exception):
    """The job was cancelled, or another node has reported its end."""


class Worker:
    def __init__(self, rpc: AgentRpc, place: str, run: str) -> None:
        self._rpc, self._place, self._node = rpc, place, rpc.node
        self.state = State(run)
        self._published: tuple[str, float] = ("", 0.0)
        self._progress: dict[str, tuple[int, float]] = {}  # by node: its done bytes, and when they last changed
        self._status = self._poll()
        if earlier := self._status.states.get(self._node):  # from before a restart of the worker
            self.state.chunks, self.state.kept = earlier.chunks, earlier.kept

    def work(self, location: Location, access: Access) -> None:
        try:
            with prepared(self._status.order, self._node, location, access, self._rpc) as direction:
                self.state.view = direction.view
                self.state.staging = direction.staging
                self._publish()
                until = time.monotonic() + ANSWER_SECONDS
                self._wait(lambda: self._node in self._status.states and not self._status.silent(), until)
                while not self._round(direction):
                    pass
        except TRANSFER_ERRORS as error:
            self.state.phase, self.state.trouble = FAILED, reason(error)
        self._publish()

    def _round(self, direction: Direction) -> bool:
        """Copy this node's share of the files. Return False if the workers must split them again and repeat."""
        state, order = self.state, self._status.order
        state.team, state.by_name = self._plan()
        state.listing, state.failures = "", []
        if not self._agree():
            return False
        direction.may_replace = order.overwrite or self._status.is_one_folder() or direction.order.url != order.url
        others = (self._status.states[node] for node in state.team if node != self._node)
        direction.assembles_beside = any(other.staging != state.staging for other in others)
        partition = Partition(state.team, dict(zip(order.nodes, order.rates, strict=False)), state.by_name)
        work = TransferPass(direction, partition, self._node, state, self._may_begin)
        try:
            state.phase = MOVING
            self._run_and_poll(work, work.send)
            if work.interrupted.is_set() or not self._barrier(SENT, CLOSED):
                return False
            if len({self._status.states[node].listing for node in state.team}) > 1:
                if not state.by_name:
                    state.by_name = True
                    return False
                if not order.dry:
                    self._run_and_poll(work, work.sweep)
            state.failures = self._run_and_poll(work, work.close)
            if work.interrupted.is_set() or not self._barrier(CLOSED):
                return False
        finally:
            work.end()
        state.phase, state.failures = OVER, self._status.failures_of(state)
        return True

    def _plan(self) -> tuple[list[str], bool]:
        view = self.state.view
        return sorted({self._node, *self._status.team(view)}), self.state.by_name or self._status.by_name(view)

    def _is_outdated(self) -> bool:
        return self._plan() != (self.state.team, self.state.by_name)

    def _agree(self) -> bool:
        """Wait for the workers to agree on the file split; return False if it changed. No timeout while one copies."""
        state, until = self.state, time.monotonic() + AGREE_SECONDS
        state.phase = READY

        def is_settled() -> bool:
            nonlocal until
            if any(self._status.states[node].phase == MOVING for node in self._plan()[0] if node != self._node):
                until = time.monotonic() + AGREE_SECONDS
            agreed = self._status.all_have(state, READY, MOVING, SENT, CLOSED)
            return agreed or self._is_outdated() or time.monotonic() > until

        self._wait(is_settled)
        return not self._is_outdated()

    def _barrier(self, *phases: str) -> bool:
        """Enter `phases[0]` and wait until all workers are in `phases`. Return False if the file split changes."""
        self.state.phase = phases[0]
        self._wait(lambda: self._status.all_have(self.state, *phases) or self._is_outdated())
        return self._status.all_have(self.state, *phases)

    def _may_begin(self, node: str) -> bool:
        status, now = self._status, time.monotonic()
        other = status.states.get(node, State())
        done_bytes, since = self._progress.get(node, (-1, now))
        if done_bytes != other.done_bytes:
            self._progress[node] = _, since = other.done_bytes, now
        is_with_us = node in status.alive and other.phase in (READY, MOVING) and other.team == self.state.team
        return is_with_us and now - since < STILL_SECONDS

    def _run_and_poll[T](self, work: TransferPass, step: Callable[[], T]) -> T:
        """Run `step` in a thread while publishing progress. Interrupt it if a worker joins or the split changes."""
        running = start_call("pass", step)
        while not running.done():
            self._publish()
            wait([running], POLL_SECONDS)
            self._status = self._poll()
            team, by_name = self._plan()
            if set(team) - set(self.state.team) or by_name != self.state.by_name:
                work.interrupted.set()
        return running.result()

    def _wait(self, condition: Callable[[], bool], until: float = float("inf")) -> None:
        self._publish()
        began = time.monotonic()
        while True:
            self._status = self._poll()
            if condition() or time.monotonic() > until:
                return
            time.sleep(WAIT_SECONDS if time.monotonic() - began < AGREE_SECONDS else POLL_SECONDS)

    def _poll(self) -> JobStatus:
        status = JobStatus.read(self._rpc.ask("look", place=self._place))
        if status.order.ended or status.order.run != self.state.run or status.final_state(self.state.view):
            raise _Ended
        return status

    def _publish(self) -> None:
        state, (phase, at) = self.state, self._published
        pause_seconds = PUBLISH_SECONDS * max(1, len(self._status.order.nodes) / 10)
        if state.phase not in (MOVING, SENT) or state.phase != phase or time.monotonic() - at >= pause_seconds:
            self._rpc.ask("tell", place=self._place, state=state.plain())
            self._published = state.phase, time.monotonic()

    def part(self) -> None:
        """Publish this worker's final file and byte totals after the job was ended elsewhere."""
        if self.state.chunks and self._status.final_state(self.state.view) is None:
            self._rpc.ask("tell", place=self._place, state=self.state.plain())


def main() -> None:
    given = json.loads(sys.argv[1])
    with suppress(OSError), open("/proc/self/oom_score_adj", "w") as score:
        score.write("1000")  # the OOM killer picks this process before an agent or a job (proc(5))
    start_thread("agent watch", _end_with_agent)
    with suppress(_Ended, ChannelBrokenError, EndpointError):
        worker = Worker(AgentRpc(Path(given["directory"])), given["place"], given["run"])
        try:
            worker.work(Location(**given["location"]), Access(**given["access"]))
        except _Ended:
            worker.part()
    os._exit(0)  # threads that still wait for the object store have nothing to save


def _end_with_agent() -> None:
    os.read(0, 1)
    os._exit(1)
