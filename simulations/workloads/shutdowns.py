"""Simulated commands that take a node out of service, and the checks of what their answers promise."""

from functools import partial
from random import Random

from protocol.effects import Answer
from protocol.events import Drain, Notice
from protocol.values import Record
from simulations.checks.failures import Failure
from simulations.checks.oracle import Request
from simulations.checks.rules import deletions
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode

DRAIN_MS = 15_000  # the deadline of a drain
NOTICE_MS = (2_000, 12_000)
UNDO_MS = (0, 5_000)  # from the answer to a drain until its operator undoes it


class Shutdowns:
    def __init__(self, env: Environment, random: Random) -> None:
        self.env = env
        self.oracle = env.oracle
        self.random = random

    # --- drain ---

    def drain(self, node: SimNode) -> None:
        if node.core.drain.active:
            return
        then = partial(self._drained, node, self._stored_on(node), self.env.schedule.now_ms)
        deadline_ms = self.env.schedule.now_ms + DRAIN_MS
        request = self.oracle.ask(Request(node.name, "drain", "", None, 0, deadline_ms, then))
        node.handle(Drain(request, self.random.choice((0, 1)), node.clock_ms() + DRAIN_MS))

    def _stored_on(self, node: SimNode) -> list[Record]:
        """The accepted versions that this node lists and has the bytes of."""
        disk = node.disk
        listed = [record for _, record in sorted(disk.catalog.tables.records.items())]
        accepted = [record for record in listed if (record.name, record.digest) in self.oracle.promises]
        stated = {h.digest for h in disk.catalog.tables.holdings.values() if h.node == node.name and h.present}
        return [r for r in accepted if (r.digest in stated and node.store.holds(r.digest)) or disk.inline(r.digest)]

    def _drained(self, node: SimNode, stored: list[Record], asked_ms: int, answer: Answer) -> None:
        if not answer.error and not node.store.shared:
            self.oracle.closed.setdefault(node.name, {})["is drained"] = None
            for record in stored:
                is_destroyed = self.oracle.destroyed_since(record.digest, asked_ms, ())
                is_unnoticed = bool(deletions.unnoticed_losses(self.oracle, node.name, record.digest))
                needed = not (self.oracle.superseded(record) or is_destroyed or is_unnoticed)
                if needed and not self.oracle.elsewhere(record.digest, node.store):
                    self.oracle.violation(
                        f"{node.name} answered that it is drained, and only it has {record.name}", Failure.WRONG_SAFE
                    )
        node.later(self.random.randint(*UNDO_MS), self._undo_drain, node)

    def _undo_drain(self, node: SimNode) -> None:
        self.oracle.closed.get(node.name, {}).pop("is drained", None)
        request = self.oracle.ask(Request(node.name, "undrain", "", None, 0, self.env.schedule.now_ms))
        node.handle(Drain(request, 0, 0, undo=True))

    # --- preemption notices ---

    def notice(self, node: SimNode) -> None:
        """Give a node a preemption notice. At the deadline the machine is destroyed or the notice withdrawn."""
        reasons = self.oracle.closed.setdefault(node.name, {})
        if "has a preemption notice" in reasons:
            return
        notice_ms = self.random.randint(*NOTICE_MS)
        reasons["has a preemption notice"] = None
        node.count_hit("notice_given")
        node.handle(Notice(node.clock_ms() + notice_ms, "the provider takes this machine back"))
        node.later(notice_ms, self._notice_ends, node)

    def _notice_ends(self, node: SimNode) -> None:
        if self.env.fleet.host(node.name).ephemeral and self.random.random() < 0.5:
            node.vanish()
            return
        del self.oracle.closed[node.name]["has a preemption notice"]
        node.count_hit("notice_withdrawn")
        node.handle(Notice(0, "the provider has withdrawn its notice"))
