"""Takes, renews and ends the lease of a simulated run, as `node.agent.runs` does."""

from __future__ import annotations

from protocol.events import CatchUp, Declare
from protocol.fleet import RESERVED_KIND
from protocol.streams import leases, order
from protocol.streams.leases import Lease, Result
from protocol.values import Hlc, NodeId, Record
from simulations.fakes.node import SimNode
from simulations.workloads.programs import Program, Step, accepted

RUNNING, ENDED = "running", "ended"  # the states in which an attempt ends make no difference to the next one
POLL_MS = 200
STRAGGLERS_MS, CONCLUDE_MS, CONCLUDE_GUEST_MS, ANNOUNCE_MS = 2_000, 500, 3_000, 5_000
ANSWER_HERE_MS, ANSWER_ALIVE_MS, ANSWER_DOWN_MS = 3_000, 15_000, 1_000


class Tenure:
    """One attempt's use of the lease. Its programs raise RefusedError if the disk takes no writes."""

    def __init__(self, node: SimNode, run: str, token: str) -> None:
        self.node, self.run, self.token = node, run, token
        self.term: Hlc = 0  # stays 0 if the node had not caught up
        self._claim_name = f"{RESERVED_KIND}/run-claims/watch/{run}"

    def lease(self) -> Lease | None:
        return leases.current_lease(self.node.core.ctx, self.run)

    def _now_ms(self) -> int:
        return self.node.env.schedule.now_ms

    def _keepers(self) -> list[NodeId]:
        hosts = self.node.env.fleet.hosts.values()
        return [host.name for host in hosts if not (host.ephemeral or host.excluded or host.name == self.node.name)]

    def count(self) -> tuple[int, int]:
        """Count the persistent nodes that are alive, including this one, and those that are not."""
        members, keepers = self.node.core.members, self._keepers()
        alive = sum(members.is_alive(node) for node in keepers)
        return alive + (not members.is_ephemeral(self.node.name)), len(keepers) - alive

    def catch_up(self, patience_ms: int, stragglers_ms: int = STRAGGLERS_MS) -> Step[bool]:
        """Wait until this node has the records that enough peers have now."""
        core, since_ms, began_ms = self.node.core, self.node.clock_ms(), self._now_ms()
        pause_ms = POLL_MS
        while self._now_ms() - began_ms <= patience_ms:
            self.node.handle(CatchUp())
            yield pause_ms
            pause_ms = min(5 * POLL_MS, pause_ms * 3 // 2)
            level = core.anti_entropy.level_with(since_ms)
            present, absent = self.count()
            has_all = level >= set(core.members.sessions) or self._now_ms() - began_ms > stragglers_ms
            if absent < present and not level.isdisjoint(self._keepers()) and has_all:
                return True
        return False

    def acquire(self, has_caught_up: bool) -> Step[bool]:
        """Take the lease, unless its writer proves to be alive."""
        lease = self.lease()
        if lease is not None and lease.state == RUNNING and (yield from self._is_answered(lease)):
            return False
        yield from self._write(RUNNING, None, leases.next_term(self.node.core.ctx, self.run) if has_caught_up else 0)
        if not has_caught_up:
            return True
        core, since_ms = self.node.core, self.node.clock_ms()
        is_heard = yield from self.catch_up(ANNOUNCE_MS)
        lease = self.lease()
        if lease is None or lease.token != self.token:
            return False
        silent = leases.count_silent(core.members, self._keepers(), core.anti_entropy.level_with(since_ms))
        if is_heard and leases.may_start_term(*self.count(), silent):
            accepted((yield [leases.started(self.run, lease)]))
            self.term = lease.announced
        return True

    def _is_answered(self, lease: Lease) -> Step[bool]:
        members, began_ms = self.node.core.members, self._now_ms()
        if members.has_left(lease.node):
            return False
        accepted((yield [Declare(0, self._claim_name, (("lease", lease.stamp),))]))
        while self.lease() == lease:
            elsewhere_ms = ANSWER_ALIVE_MS if members.is_alive(lease.node) else ANSWER_DOWN_MS
            if self._now_ms() - began_ms > (ANSWER_HERE_MS if lease.node == self.node.name else elsewhere_ms):
                return False
            yield POLL_MS
        return True

    def taken_by(self) -> str:
        """Return the token of the attempt that has taken the lease over, or ""."""
        lease = self.lease()
        return lease.token if lease is not None and lease.token != self.token else ""

    def answer_claim(self) -> Program:
        lease, claim = self.lease(), self.node.core.ctx.current(self._claim_name)
        if lease is None or claim is None or lease.token != self.token:
            return
        if ("lease", lease.stamp) in claim.meta:
            yield from self._write(RUNNING, None)

    def conclude(self) -> Step[bool]:
        """Whether the attempt may call its durable snapshot safe, because no other attempt can have replaced it."""
        is_informed = yield from self._hear_of_successor()
        return is_informed and not self.taken_by() and not leases.is_outnumbered(*self.count())

    def _hear_of_successor(self) -> Step[bool]:
        core, since_ms = self.node.core, self.node.clock_ms()
        for patience_ms in (CONCLUDE_MS, CONCLUDE_GUEST_MS):
            yield from self.catch_up(patience_ms, CONCLUDE_MS // 2)
            if not leases.is_hearsay(core.ctx, core.anti_entropy.level_with(since_ms)):
                return True
            if leases.is_outnumbered(*self.count()):
                break
        return False

    def end(self, final: Record | None) -> Program:
        """Release the lease, and make `final` the run's current snapshot."""
        if not self.taken_by():
            result = order.result_for(self.node.core.streams, self.run, final, self.term) if final else None
            yield from self._write(ENDED, result)

    def _write(self, state: str, result: Result | None, announced: Hlc = 0) -> Program:
        known = self.lease() or Lease("", "")
        lease = Lease(state, self.token, result=result or known.result, announced=announced or known.announced)
        accepted((yield [leases.written(self.node.core.ctx, self.run, lease)]))
