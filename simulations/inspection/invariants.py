"""Invariants of the nodes' internal state, checked for a few nodes at a time during the run.

The set-reconciliation sketch matches the committed rows, queues stay bounded, SWIM incarnations never decrease,
timestamps are unique, and nodes request only rows that they lack. At the end, membership is accurate and the traffic is
that of an idle cluster.
"""

import re
from collections.abc import Callable, Iterable
from dataclasses import replace

from protocol import messages as m
from protocol.clock import SCANNED_MAX, first_stamp
from protocol.core import NodeCore
from protocol.gossip.anti_entropy import TRIED_MAX
from protocol.gossip.peers import MEMBERS_MAX
from protocol.holds import HELD
from protocol.replication import repair
from protocol.streams.lease_record import LEASES
from protocol.streams.trash import Deletion, deleted_stream
from protocol.swim import dissemination, state
from protocol.swim.probes import RELAYS_MAX
from protocol.transfers import inbound, inbound_state
from protocol.values import UNDELETED_MARK, Batch, NodeId, Record, RecordKey
from simulations.checks.failures import Failure
from simulations.engine.fingerprints import Fingerprints
from simulations.engine.manifest import SharedSketch
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode

KEPT_LABEL = re.compile(r"(?:~[0-9]{8}T[0-9]{6}Z-[0-9a-f]{8})+(?=/)")  # repeated if two hosts have the same label
POLL_MS = 1_000
NODES_PER_CHECK = 2  # round-robin
NODES_AT_END = 50  # each check rebuilds a sketch, and a large cluster's nodes were already compared
IDLE_BYTES_PER_SECOND = 2_048  # per node, before TLS and TCP: a probe and an ack each second, and some sketch cells
DEADLINES = 4_000  # pending replications or waits per node: more than a whole run requests

BOUNDS: tuple[tuple[str, Callable[[NodeCore], int], int], ...] = (
    ("incoming transfers", lambda r: len(r.inbound.incoming), inbound.INCOMING_MAX),
    ("digests arriving", lambda r: len(r.inbound.arriving), inbound.ARRIVING_MAX),
    ("artifacts wanted", lambda r: len(r.inbound.wanted), inbound_state.WANTED_MAX),
    ("expected pushes", lambda r: len(r.inbound.expected), inbound_state.WANTED_MAX),
    ("fingerprints tried", lambda r: len(r.anti_entropy._tried), TRIED_MAX + 1),
    ("members", lambda r: len(r.members.peers), MEMBERS_MAX),
    (
        "queued membership updates",
        lambda r: len(r.members.swim._dissemination._piggybacked),
        dissemination.PIGGYBACKED_NODES_MAX,
    ),
    ("indirect probes", lambda r: len(r.members.swim._probes._relays), RELAYS_MAX),
    ("local health", lambda r: r.members.swim.health, state.HEALTH_MAX),
    ("repairs in progress", lambda r: len(r.repair._open), repair.OPEN_MAX),
)
WORKLOAD_BOUNDS: tuple[tuple[str, Callable[[NodeCore], int], int], ...] = (  # a user's workload may exceed them
    ("pending replications", lambda r: len(r.backlog.open), DEADLINES),
    ("waits", lambda r: r.backlog.waiting(), DEADLINES),
)


class Inspection:
    """Checks the nodes in turn and reports violations to the oracle."""

    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], cells: int, has_users_workload: bool) -> None:
        self._bounds = BOUNDS if has_users_workload else BOUNDS + WORKLOAD_BOUNDS
        self.env = env
        self.nodes = nodes
        self._fingerprints = Fingerprints.of_cluster(env.fleet.cluster)
        self._folded: set[int] = set()  # the fingerprints in `_fold`
        self._fold = SharedSketch(self._fingerprints.key, cells)
        self._names = sorted(nodes)
        self._next = 0
        self._highest: dict[NodeId, int] = {}  # each node's highest incarnation, also before a restore or replacement
        self._latest: dict[NodeId, tuple[int, int]] = {}  # per node: its run, and the highest that its disk has known
        self._stamped_rows: dict[NodeId, dict[int, object]] = {}  # the row key for each stamp
        self._undone_deletions: set[RecordKey] = set()
        self._former_rows: set[tuple[NodeId, int, object]] = set()  # from before a restore or a replacement
        self._prints: dict[int, None] = {}  # the fingerprints of all rows that ever existed
        self.differences = 0  # the number of requested fingerprints that were checked

    def start(self) -> None:
        self.env.oracle.on_commit = self.committed
        self.env.oracle.on_sending = self.sending
        self.env.oracle.on_down = self._note_incarnation
        self.env.oracle.on_forgetting = self._forget
        for node in self.nodes.values():  # a pre-converged cluster starts with rows that are never committed
            self._prints |= dict.fromkeys(node.disk.catalog.tables.prints)
        self.env.schedule.after(POLL_MS, self._poll)

    def _poll(self) -> None:
        for _ in range(min(NODES_PER_CHECK, len(self._names))):
            self.check_node(self.nodes[self._names[self._next]])
            self._next = (self._next + 1) % len(self._names)
        self.env.schedule.after(POLL_MS, self._poll)

    def check_node(self, node: SimNode) -> None:
        if node.up and not node.stalled:
            self._check_sketch(node)
            self._check_bounds(node)
            self._check_incarnations(node)

    # --- one node ---

    def _check_sketch(self, node: SimNode) -> None:
        """Check a node's set-reconciliation sketch against its rows, reusing the sketch built for the previous node."""
        tables = node.disk.catalog.tables
        committed = {self._fingerprints.of(record) for record in tables.records.values()}
        committed |= {self._fingerprints.of(holding) for holding in tables.holdings.values() if holding.present}
        committed |= {self._fingerprints.of(member) for member in tables.members.values()}
        self._fold.apply(list(committed - self._folded), list(self._folded - committed))
        self._folded = committed
        if self._fold != node.disk.catalog.sketch():
            self._violation(f"the sketch of {node.name} is not that of its {len(committed)} committed rows")

    def _check_bounds(self, node: SimNode) -> None:
        for what, count, most in self._bounds:
            if count(node.core) > most:
                self._violation(f"{node.name} has {count(node.core)} {what}, and {most} is the bound")

    def _check_incarnations(self, node: SimNode) -> None:
        """Check that a running node's SWIM incarnation never decreases, and that no peer knows a higher one."""
        ours = node.core.members.swim.incarnation
        process_id, before = self._latest.get(node.name, (node.process_id, 0))
        if process_id != node.process_id and self.env.oracle.has_forgotten(node.name):
            before = 0  # its last run may have refuted what peers remember of the former machine
        if ours < before and process_id == node.process_id:
            self._violation(f"the incarnation of {node.name} fell from {before} to {ours}")
        self._latest[node.name] = (node.process_id, max(ours, before))
        for peer in node.core.members.sessions:
            entry, other = node.core.members.swim.view.get(peer), self.nodes.get(peer)
            if entry is None or other is None or not other.up:
                continue
            said = max(self._highest.get(peer, 0), other.core.members.swim.incarnation)
            if entry.incarnation > said:
                self._violation(f"{node.name} has an incarnation of {peer} that {peer} never announced")

    def _note_incarnation(self, node: NodeId) -> None:
        if node in self.nodes:  # a guest is no member
            incarnation = self.nodes[node].core.members.swim.incarnation
            self._highest[node] = max(incarnation, self._highest.get(node, 0))

    def _forget(self, node: NodeId) -> None:
        """Start over with a restored or replaced node. `Oracle` still checks that no two contents share a record."""
        self._latest.pop(node, None)
        self._former_rows |= {(node, stamp, row) for stamp, row in self._stamped_rows.pop(node, {}).items()}

    # --- commits and messages ---

    def committed(self, node: NodeId, batch: Batch) -> None:
        for record in batch.rows.records:
            self._prints[self._fingerprints.of(record)] = None
            # a conflict copy reuses a stamp
            if record.origin == node and record.hlc >= SCANNED_MAX and not record.conflict_of:
                # A predecessor's snapshot keeps its stamps too, so its copy must be the same row under another name.
                self._stamped_version(node, replace(record, name=KEPT_LABEL.sub("", record.name)))
        for holding in batch.rows.holdings:
            self._prints[self._fingerprints.of(holding)] = None
            if holding.node == node:
                self._stamped(node, holding.seq, holding.key)
        for member in batch.rows.members:
            self._prints[self._fingerprints.of(member)] = None
            if member.node == node:
                self._stamped(node, member.seq, member.node)

    def _stamped_version(self, node: NodeId, record: Record) -> None:
        """Check that a timestamp is unique, unless it is ahead of the node's clock, which may reach it later.

        The timestamp of a lease is its term, and that of a hold may be chosen to outrank a guest's record. No clock
        issues that of an undeleted or repeated record either. `records.recording` checks those within their name.
        """
        if UNDELETED_MARK in record.meta or first_stamp(record):
            return
        deletion = Deletion.of(record) if deleted_stream(record.name) else None
        if deletion is not None and deletion.undone:
            self._undone_deletions.add(record.key)
        if record.hlc <= self.nodes[node].core.ctx.clock.last and not record.name.startswith((LEASES, HELD)):
            self._stamped(node, record.hlc, record.key)

    def _stamped(self, node: NodeId, stamp: int, row: object) -> None:
        """Check that a node uses each timestamp for only one row key.

        A member undoes a guest's forbidden deletion at the guest's timestamp plus one, so that later deletions still
        win. The member may have used that timestamp, but it is only compared with those of the same name.
        """
        if (node, stamp, row) in self._former_rows:
            return  # a peer has sent the row back
        first = self._stamped_rows.setdefault(node, {}).setdefault(stamp, row)
        if first != row:
            has_undone = first in self._undone_deletions or row in self._undone_deletions
            failure = Failure.NO_EFFECT if has_undone else Failure.UNCLASSIFIED
            self.env.oracle.violation(f"{node} used its stamp {stamp} for two different rows", failure)

    def sending(self, node: NodeId, peer: NodeId, message: m.Message) -> None:
        """A node may request only rows that it lacks and that exist. Anything else is a sketch decoding error."""
        if isinstance(message, m.Lacking):
            have = self.nodes[node].disk.catalog.tables.prints
            self.differences += len(message.fingerprints)
            for fingerprint in message.fingerprints:
                if fingerprint in have:
                    self._violation(f"{node} asks {peer} for a row that it has")
                if fingerprint not in self._prints and not self._exists(fingerprint):
                    self._violation(f"{node} asks {peer} for row {fingerprint:016x}, which nobody ever had")

    def _exists(self, fingerprint: int) -> bool:
        return any(fingerprint in node.disk.catalog.tables.prints for node in self.nodes.values())

    # --- the end of the run ---

    def membership(self, living: Iterable[SimNode]) -> list[str]:
        there = {node.name for node in living}
        problems = []
        for node in self.nodes.values():
            if node.name in there and {*node.core.members.alive, node.name} != there:
                wrong = sorted({*node.core.members.alive, node.name} ^ there)
                problems.append(f"{node.name} is wrong about who is alive: {', '.join(wrong[:5])}")
        return problems

    def traffic(self, sent_bytes: int, during_ms: int) -> str | None:
        """Describe the traffic of an idle cluster if it is too high."""
        rate = sent_bytes * 1000 / max(1, during_ms) / max(1, len([n for n in self.nodes.values() if n.up]))
        return f"an idle node sends {rate:.0f} bytes a second" if rate > IDLE_BYTES_PER_SECOND else None

    def judge(self) -> None:
        for name in self._names[:NODES_AT_END]:
            self._folded, self._fold = set(), SharedSketch(self._fingerprints.key, len(self._fold))
            self.check_node(self.nodes[name])

    def _violation(self, message: str) -> None:
        self.env.oracle.violation(message)
