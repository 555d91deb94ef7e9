"""Simulated users of `spore safe`, who destroy machines and their disks after it answers yes.

A check covers every version that the nodes list and store at that time, and the newest snapshots of their streams.
After a yes, each of them must be on a disk outside the group or in the bucket, both when the machines are destroyed and
at the end of the run. The oracle excuses a version only if a user or another fault destroyed one of its copies after
the check.
"""

from dataclasses import dataclass, field
from functools import partial
from random import Random

from protocol.effects import Answer
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Audit
from protocol.values import NO_DIGEST, NodeId, Record, State
from protocol.verdict import CopyReport, Evidence, FileReport, MemberVerdict, Verdict, decide
from simulations.checks.failures import Failure
from simulations.checks.oracle import Request
from simulations.checks.retention import has_expired
from simulations.engine.disks import StoreDisk
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.faults import AWAY_MS

DEADLINE_MS = (2_000, 15_000)
HESITATION_MS = 20_000  # at most, from a yes until the machines are destroyed
GROUP_MAX = 3


@dataclass(slots=True)
class Question:
    """One call of `spore safe`. The first node of `group` was asked, and the others were named with `--with`."""

    group: list[SimNode]
    stores: list[StoreDisk]
    asked_ms: int
    scope: list[Record]
    reports: dict[NodeId, CopyReport] = field(default_factory=dict)

    @property
    def names(self) -> str:
        return ", ".join(node.name for node in self.group)


class Destruction:
    """Runs `spore safe`, destroys the machines, and checks what survives."""

    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], busy_ms: int, random: Random) -> None:
        self.env = env
        self.oracle = env.oracle
        self.nodes = nodes
        self.busy_ms = busy_ms
        self.random = random
        self._destroyed: list[Question] = []

    def ask(self, node: SimNode) -> None:
        """Run `spore safe` on a node, sometimes with others. Nodes on NFS are skipped, as their files outlive them."""
        able = [each for _, each in sorted(self.nodes.items()) if each.is_ready() and not each.store.shared]
        if node not in able:
            return
        others = [each for each in able if each is not node]
        group = [node, *self.random.sample(others, min(len(others), self.random.choice((0, 0, 1, GROUP_MAX - 1))))]
        scope = list(dict.fromkeys(record for each in group for record in self._stored_on(each)))
        heads = {each.name: self.env.heads(each.name) for each in group}
        scope += [record for records in heads.values() for record in records if record not in scope]
        question = Question(group, [each.store for each in group], self.env.schedule.now_ms, scope)
        wait_ms = self.random.randint(*DEADLINE_MS)
        ending = tuple(each.name for each in group) if len(group) > 1 else ()
        for each in group:
            then = partial(self._answered, question, each)
            request = self.oracle.ask(Request(each.name, "safe", "", None, 0, question.asked_ms + wait_ms, then))
            represented = tuple(record.digest for record in heads[each.name])
            each.handle(Audit(request, each.clock_ms() + wait_ms, ending, represented=represented))

    def _stored_on(self, node: SimNode) -> list[Record]:
        catalog = node.disk.catalog
        listed = [record for _, record in sorted(catalog.tables.records.items()) if record.state is State.LIVE]
        return [
            record
            for record in listed
            if record.digest != NO_DIGEST
            and (any(map(node.store.is_intact, catalog.places(record.digest))) or node.disk.inline(record.digest))
        ]

    # --- the verdict ---

    def _answered(self, question: Question, node: SimNode, answer: Answer) -> None:
        question.reports[node.name] = answer.audit or CopyReport()
        if len(question.reports) < len(question.group):
            return
        members = {each.name: MemberVerdict(self._decide(question, each, {}).safe) for each in question.group[1:]}
        if not self._decide(question, question.group[0], members).safe:
            node.count_hit("safe_said_no")
            return
        self._check(question, "when it said yes")
        now_ms = self.env.schedule.now_ms
        delay_ms = self.random.choice((0, self.random.randint(0, HESITATION_MS)))
        self.env.schedule.after(min(delay_ms, self.busy_ms - now_ms), self._destroy, question)

    def _decide(self, question: Question, node: SimNode, group: dict[NodeId, MemberVerdict]) -> Verdict:
        """Decide from the replica audit whether a node can be destroyed. The scan for new files is not simulated."""
        trouble = Reason(Code.STORE_UNAVAILABLE, "the root is gone") if node.store.gone else NO_REASON
        copies = question.reports[node.name]
        return decide(Evidence(copies, FileReport(complete=True), trouble, frozenset(self.oracle.bucket), group=group))

    # --- the consequences ---

    def _destroy(self, question: Question) -> None:
        same = all(node.store is store for node, store in zip(question.group, question.stores, strict=True))
        if not same or self.env.schedule.now_ms > self.busy_ms or any(store.gone for store in question.stores):
            return
        self._check(question, "when the machines were destroyed")
        self._destroyed.append(question)
        question.group[0].count_hit("group_destroyed" if len(question.group) > 1 else "node_destroyed")
        for node in question.group:
            node.vanish()
            if not node.store.ephemeral:
                node.switched_off = True
                self.env.schedule.after(self.random.randint(*AWAY_MS), node.replace_machine)

    def judge(self) -> None:
        for question in self._destroyed:
            for record in self._promised(question):
                if not self.oracle.elsewhere(record.digest):
                    self.oracle.violation(
                        f"{record.name} is lost although `safe` said yes for {question.names}", Failure.LOSS
                    )

    def _promised(self, question: Question) -> list[Record]:
        oracle, since_ms = self.oracle, question.asked_ms
        kept = [record for record in question.scope if not oracle.superseded(record)]
        kept = [record for record in kept if not self._is_left_to_origin(question, record)]
        return [record for record in kept if not oracle.destroyed_since(record.digest, since_ms, question.stores)]

    def _is_left_to_origin(self, question: Question, record: Record) -> bool:
        """Whether a version has expired before it was durable, and its origin, which must keep it, is not destroyed."""
        return has_expired(self.oracle, record) and all(node.name != record.origin for node in question.group)

    def _check(self, question: Question, when: str) -> None:
        """Check that each version has a copy outside the machines to destroy, on persistent storage if there is any."""
        oracle, uuids = self.oracle, [store.store for store in question.stores]
        outside = [store for store in oracle.distinct_stores() if not any(store is its for its in question.stores)]
        lasting = self.env.has_bucket or any(
            not (node.store.ephemeral or node.store.store in uuids or self.env.fleet.host(name).excluded)
            for name, node in self.nodes.items()
            if node not in question.group
        )
        for record in self._promised(question):
            holders = [store for store in outside if store.holds(record.digest)]
            if not oracle.in_bucket(record.digest) and all(lasting and store.ephemeral for store in holders):
                copies = "only ephemeral copies" if holders else "no copy"
                oracle.violation(
                    f"`safe` said yes for {question.names}, and {record.name} had {copies} {when}", Failure.WRONG_SAFE
                )
