"""Checks on the disks that a what-if run's files have their copies and have reached every host that wants them.

A shortfall that follows from the hosts file, the workload or the faults is an *obstacle*, and the report names its
cause. Any other shortfall must end in time, or it is a violation.
"""

from collections import Counter
from collections.abc import Iterator

from protocol.errors import Code, Reason
from protocol.values import Digest, NodeId, Record
from simulations.checks import retention
from simulations.checks.delivery import WrittenFile
from simulations.checks.expected_paths import is_beyond_newest
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode

NAMED_MAX = 8  # hosts in one reason
SATURATED_SHARE = 0.5  # an uplink that is busy at this share of all polls explains a delay
DRAINED_MS = 60_000  # once all uplinks have been idle for this long, they no longer explain it
SENDS_MAX = 2  # of one chunk between two healthy hosts: a cancelled request may be repeated
MEAN_SENDS_MAX = 1.1  # such repetitions are rare


class Convergence:
    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode]) -> None:
        self.env = env
        self.oracle = env.oracle
        self.nodes = nodes
        self.deliveries = env.deliveries
        self._polls = 0
        self._busy_polls: Counter[NodeId] = Counter()
        self._last_busy_ms = 0
        self._chunk_sends: Counter[tuple[NodeId, NodeId, Digest, int]] = Counter()

    def count_sends(self) -> None:
        """Begin to count how often each chunk is sent. Call this after the last fault, because faults cause retries."""
        self.env.streams.chunk_sends = self._chunk_sends

    def poll_uplinks(self) -> None:
        self._polls += 1
        for name in filter(self.env.streams.is_busy, self.nodes):
            self._busy_polls[name] += 1
            self._last_busy_ms = self.env.schedule.now_ms

    def resend_loop(self) -> str | None:
        """Describe the chunk that was sent most often, if the workload cannot have needed that."""
        are_many_repeated = self._chunk_sends.total() > MEAN_SENDS_MAX * len(self._chunk_sends)
        for (sender, receiver, digest, index), sends in self._chunk_sends.most_common(1):
            if sends > SENDS_MAX or are_many_repeated:
                return f"{sender} sent chunk {index} of {digest.hex()[:12]} to {receiver} {sends} times without a fault"
        return None

    def unconverged(self) -> list[str]:
        """Describe the shortfalls that the nodes can still make up."""
        return [reason for reason in self._shortfalls() if reason.code is Code.IN_PROGRESS]

    def obstacles(self) -> list[Reason]:
        """Return the causes of the shortfalls that no waiting ends, each once."""
        return list(dict.fromkeys(reason for reason in self._shortfalls() if reason.code is not Code.IN_PROGRESS))

    def network_obstacles(self) -> Iterator[Reason]:
        """Yield the limits of the network that explain why the time for convergence ran out.

        An uplink is such a limit only if the hosts were sending until the end, and were not repeating themselves.
        """
        living = {name for name, node in self.nodes.items() if node.up}
        if len(living) > 1 and living.issubset(self.env.network.fault_state.deaf):
            yield Reason(Code.PEER_UNREACHABLE, "no surviving host has an `address`, so they cannot connect")
        if self.resend_loop() or self.env.schedule.now_ms - self._last_busy_ms > DRAINED_MS:
            return
        for name, polls in self._busy_polls.items():
            if polls >= SATURATED_SHARE * self._polls:
                remedy = "raise its bandwidth limits, write less, or allow more time with --converge-within"
                yield Reason(Code.RATE_LIMITED, f"the uplink of {name} is too slow for the workload; {remedy}")

    def _shortfalls(self) -> Iterator[Reason]:
        for name in self.deliveries.refused:
            yield _too_full(name)
        for file in self.deliveries.files:
            if file.origin not in self.oracle.gone:
                yield from self._unaccepted(file)
            for record in self._newest_whole(file):
                yield from self._missing_copies(record, file.kind.name)
                yield from self._undelivered(record, file)

    def _unaccepted(self, file: WrittenFile) -> Iterator[Reason]:
        """Check a surviving writer's newest state. It must store the unreadable parts of a live file again."""
        is_stored = self._is_readable if file.is_live else self.oracle.promised
        is_accepted = all(is_stored(digest) for state in file.states[-1:] for digest in state.digests)
        if is_accepted and not (file.unsaved_ms or file.is_refused):
            return
        if file.is_refused or not self.nodes[file.origin].blobstore.local_space():
            yield _too_full(file.origin)
        else:
            yield Reason(Code.IN_PROGRESS, f"{file.origin} has not accepted its last write of {file.kind.name}")

    def _newest_whole(self, file: WrittenFile) -> list[Record]:
        """Return the records of the newest state that has survived and is kept. The report lists the lost ones."""
        oracle = self.oracle
        for state in reversed(file.states):
            accepted = [promise.record for digest in state.digests for promise in oracle.promised(digest)[-1:]]
            records = [oracle.conflict_copies.get(record.key, record) for record in accepted]
            if records and all(map(self._has_survived, records)):
                return [record for record in records if not oracle.superseded(record)]
        return []

    def _has_survived(self, record: Record) -> bool:
        """Whether a running node knows a record, and a disk still has its content."""
        disks = (node.disk for node in self.nodes.values() if node.up)
        is_known = any(disk.catalog.record(record.key) or record.key in disk.wal for disk in disks)
        return is_known and self.oracle.elsewhere(record.digest)

    def _missing_copies(self, record: Record, kind: str) -> Iterator[Reason]:
        own = self.oracle.stores[record.origin]
        others = [node for node in self.nodes.values() if node.store is not own and node.scope is None]
        holders = {node.store for node in others if node.up and node.store.holds(record.digest)}
        needed = retention.copies_kept(self.oracle, record)
        if len(holders) >= needed:
            return
        refusals = {node.name: self._refusal(node, record) for node in others if node.store not in holders}
        possible = holders | {self.nodes[name].store for name, refusal in refusals.items() if not refusal}
        if len(possible) >= needed:
            yield self._delay(record, f"{record.name} has {len(holders)} copies elsewhere, not {needed}")
            return
        causes = [f"{name} {refusal}" for name, refusal in refusals.items() if refusal]
        lack = f"{kind} from {record.origin} can get only {len(possible)} of {needed} remote copies"
        yield Reason(Code.NOT_ENOUGH_NODES, "; ".join([lack, *causes[:NAMED_MAX], "add hosts, or lower `min_copies`"]))

    def _undelivered(self, record: Record, file: WrittenFile) -> Iterator[Reason]:
        if not file.is_live and is_beyond_newest(file.kind, record, self.oracle.records.values()):
            return
        for name in self.deliveries.readers(file):
            node = self.nodes[name]
            if node.store.holds(record.digest) or retention.is_outgrown(self.oracle, record):
                continue
            if refusal := self._refusal(node, record):
                yield Reason(Code.DISK_FULL, f"{name} wants {file.kind.name}, but {refusal}")
            else:
                yield self._delay(record, f"{name} wants {record.name}, and lacks it")

    def _delay(self, record: Record, shortfall: str) -> Reason:
        """Return a shortfall that a host has space for. It lasts only if no running node can read the content."""
        if self._is_readable(record.digest):
            return Reason(Code.IN_PROGRESS, shortfall)
        return Reason(Code.HOLDERS_DOWN, f"data of {record.origin} is only on a shared root whose hosts were destroyed")

    def _is_readable(self, digest: Digest) -> bool:
        living = (node for node in self.nodes.values() if node.up)
        return any(node.store.holds(digest) or node.disk.inline(digest) for node in living)

    def _refusal(self, node: SimNode, record: Record) -> str:
        """Return why a host cannot store a copy, or nothing if it can."""
        if node.gone:
            return "was destroyed"
        if not self.env.fleet.receives(node.name, record.kind):
            return "is excluded by the hosts file"
        if not (node.blobstore.accepting and node.blobstore.has_space(record.size)):
            return "has reached its disk limit"
        return ""


def _too_full(node: NodeId) -> Reason:
    return Reason(
        Code.DISK_FULL, f"the disk of {node} is too full for its own writes; --disk sets the size of all disks"
    )
