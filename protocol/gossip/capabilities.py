"""Tracks which members support directory artifacts and later features.

A node lists its later features in its `Hello` and in the metadata of `spore/folders/NODE`. Unknown means unsupported. A
peer whose `Hello` has fewer features than its record was downgraded, and the node that meets it corrects the record.

An older release rejects directory artifacts. While the fleet has such a node that may need to hold a checkpoint,
checkpoints are replicated file by file.

A node's `Hello` is authoritative for that run. For members without a session to it, the node creates the control record
`spore/folders/NODE` once. The record counts until a `Hello` contradicts it, since downgrades are rare.

An older release creates no record, so any node that meets one creates `spore/older/NODE`, which counts until the node
creates its own. The answer is thus known right after a restart. That matters because a directory ingested by mistake
may never become durable.

A missing record proves little: a new node may be paused before its record has spread. A member without one counts as
older only if we knew it before our own upgrade, or if another member is known to be older.
"""

from __future__ import annotations

from protocol.clock import stamp_ms
from protocol.context import Context
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import Membership
from protocol.values import NodeId, Record, text_in

STREAMS = "streams"  # it stores the parts of composite artifacts
GUESTS = "guests"  # it enforces the scopes of guests
BATCHES = "batches"  # it forwards `Hurry`, so that other nodes may delay routine rows
FEATURES = (BATCHES, GUESTS, STREAMS)  # of this release
PATIENCE_MS = 10_000  # the record of a member that has just started arrives within seconds


def folders_name(node: NodeId) -> str:
    """Return the name of the record that says that a node supports directory artifacts."""
    return f"{RESERVED_KIND}/folders/{node}"


def older_name(node: NodeId) -> str:
    """Return the name of the record that marks a node as running a release without directory artifacts."""
    return f"{RESERVED_KIND}/older/{node}"


def declared(node: NodeId, features: tuple[str, ...]) -> Declare:
    """Return the event that records a node's features. An issuer also does this for a node that joins."""
    return Declare(0, folders_name(node), (("features", " ".join(features)),))


class Capabilities:
    """Tracks which members support directory artifacts, to decide if a directory can be ingested as one."""

    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members
        self._since_ms: dict[NodeId, int] | None = None  # when each member was first seen without a record
        self._stated: dict[NodeId, tuple[str, ...]] = {}  # by `Hello`, from the peers whose record had not arrived
        self._inherited: frozenset[NodeId] = frozenset()  # the members that were silent when this node was upgraded

    def declaration(self) -> Declare | None:
        """Return the event that declares what this node supports, or None if its record already says that."""
        known = self.ctx.current(folders_name(self.ctx.node)) is not None
        return None if known and self.features_of(self.ctx.node) == FEATURES else declared(self.ctx.node, FEATURES)

    def on_record(self, record: Record) -> Declare | None:
        """Return the event that corrects a peer's outdated statement about this node's features, if this is one."""
        by_peer = record.origin != self.ctx.node and record.name == folders_name(self.ctx.node)
        return self.declaration() if by_peer else None

    def downgraded(self, node: NodeId, features: str) -> Declare | None:
        """Return the event that corrects a peer's record if its `Hello` lacks some of the recorded features."""
        stated = tuple(features.split())
        self._stated = {n: its for n, its in {**self._stated, node: stated}.items() if not self.features_of(n)}
        return declared(node, stated) if any(feature not in stated for feature in self.features_of(node)) else None

    def features_of(self, node: NodeId) -> tuple[str, ...]:
        record = self.ctx.current(folders_name(node))
        return tuple(text_in(record.meta, "features").split()) if record else ()

    def lacks_streams(self, node: NodeId) -> bool:
        """Whether a record says that a peer runs a release without streams. Unlike in `lacking`, unknown means no."""
        if node == self.ctx.node or STREAMS in self.features_of(node):
            return False
        return any(self.ctx.current(name) is not None for name in (folders_name(node), older_name(node)))

    def described_by(self, record: Record) -> NodeId:
        """Return the node whose features a record is about, or ""."""
        node = record.name.rpartition("/")[2]
        return node if record.name in (folders_name(node), older_name(node)) else ""

    def lacking(self, feature: str) -> list[NodeId]:
        """Return the other members that are not known to have a feature: listed hosts, and nodes that are around.

        Streams do not wait for a host that has never run: if it starts with an older release, it gets no parts.
        """
        members, listed = self.members, self.ctx.fleet.hosts
        nodes = {*listed, *filter(members.is_around, members.peers)} - {self.ctx.node, *members.removed}
        if feature == STREAMS:
            nodes = {node for node in nodes if not members.has_never_run(node)}
        return sorted(node for node in nodes if feature not in (self.features_of(node) or self._stated.get(node, ())))

    def met(self, node: NodeId, folders: bool) -> str:
        """Return the name of a record to create if a peer lacks directory support and is not recorded yet, else ""."""
        return "" if folders or self._recorded(node) is not None else older_name(node)

    def without_folders(self) -> list[NodeId]:
        """Return the members that would reject a directory artifact."""
        now, members = self.ctx.now_ms, self.members
        around = [members.row(node) for node in members.peers if members.is_around(node) or self._comes_back(node)]
        rows = {row.node: row for row in around if row is not None and not row.excluded}
        words = {node: self._supports_folders(node) for node in rows}
        silent = [node for node, word in words.items() if word is None]
        if self._since_ms is None:  # a member known from an earlier run has had time since its last row
            knew = self.ctx.current(folders_name(self.ctx.node)) is None  # otherwise that run may have ended too early
            self._since_ms = {node: min(now, stamp_ms(rows[node].seq)) for node in silent} if knew else {}
            self._inherited = frozenset(self._since_ms)
        self._since_ms = {node: self._silent_since(self._since_ms.get(node, now), node) for node in silent}
        late = [node for node, since_ms in self._since_ms.items() if now - since_ms >= PATIENCE_MS]
        older = [node for node, word in words.items() if word is False]
        return [node for node in late if older or node in self._inherited] + older

    def is_recent(self, node: NodeId) -> bool:
        """Whether a member's release is known to support directory artifacts and uploads of unfinished files."""
        return node in self.members.peers and self._supports_folders(node) is True

    def _comes_back(self, node: NodeId) -> bool:
        """Whether a node that is down runs an older release and is expected to return."""
        expected = node in self.ctx.fleet.hosts and node not in self.members.removed
        return expected and self._supports_folders(node) is False

    def _silent_since(self, since_ms: int, node: NodeId) -> int:
        """Return when the wait for a node's capability record began. The wait restarts if the node goes down."""
        had_time = self.ctx.now_ms - since_ms >= PATIENCE_MS
        return since_ms if had_time or self.members.is_alive(node) else self.ctx.now_ms

    def _supports_folders(self, node: NodeId) -> bool | None:
        """Whether a node supports directory artifacts, or None if that is unknown."""
        belief = self.members.swim.view.get(node)
        life, folders = self.members.peers[node].greeted
        if life and (belief is None or belief.instance in (0, life)):
            return folders
        return self._recorded(node)

    def _recorded(self, node: NodeId) -> bool | None:
        if self.ctx.current(folders_name(node)) is not None:
            return True
        return False if self.ctx.current(older_name(node)) is not None else None
