"""Tracks which members support directory artifacts and later features.

A half-upgraded cluster must not use a feature that some member rejects. For example, a directory artifact may never
become durable on an older release, so checkpoints are replicated file by file while such a node may need to hold them.

A peer's `Hello` states what its current run supports. But a node has no session with most members, and none right after
a restart, so two control records carry the same information:

- `spore/folders/NODE` says that the node supports directory artifacts, and lists its later features. The node creates
  this record. If its `Hello` has fewer features, it was downgraded, and the peer that notices corrects the record.
- `spore/older/NODE` says that the node does not support them. An older release creates no record, so any peer that
  connects to it creates this one. It counts until the node creates its own record.

A later feature counts as unsupported while it is unknown. For directory artifacts, a missing record proves little,
because a new node may be paused before its record has spread. A member without a record counts as older only if we knew
it before our own upgrade, or if another member is known to be older.
"""

from __future__ import annotations

import enum

from protocol.clock import stamp_ms
from protocol.context import Context
from protocol.errors import Code, Reason
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import Membership
from protocol.values import Member, NodeId, Record, text_in

STREAMS = "streams"  # it stores the parts of composite artifacts
GUESTS = "guests"  # it enforces the scopes of guests
BATCHES = "batches"  # it forwards `Hurry`, so that other nodes may delay routine rows
REPLICAS = "replicas"  # it recognizes the replicas that another node of its root changes in place
SUBSCRIPTIONS = "subscriptions"  # it gossips to the nodes without an address that connect to it
FORGETTING = "forgetting"  # it drops the rows of rentals that left long ago
GROUPS = "groups"  # it accepts the records that one member of an NFS group writes under the name of another
REWRITES = "rewrites"  # it drops a version that was written or recorded again with the same bytes
FEATURES = (BATCHES, FORGETTING, GROUPS, GUESTS, REPLICAS, REWRITES, STREAMS, SUBSCRIPTIONS)  # of this release
PATIENCE_MS = 10_000  # the record of a member that has just started arrives within seconds


class FolderSupport(enum.Enum):
    """Whether a node supports directory artifacts."""

    YES = "yes"
    NO = "no"
    UNKNOWN = "unknown"  # neither a `Hello` nor a record has said


def folders_name(node: NodeId) -> str:
    """Return the name of the record that says that a node supports directory artifacts."""
    return f"{RESERVED_KIND}/folders/{node}"


def older_name(node: NodeId) -> str:
    """Return the name of the record that marks a node as running a release without directory artifacts."""
    return f"{RESERVED_KIND}/older/{node}"


def declared(node: NodeId, features: tuple[str, ...]) -> Declare:
    """Return the event that records a node's features. An issuer also does this for a node that joins."""
    return Declare(0, folders_name(node), (("features", " ".join(features)),))


def declaration(ctx: Context) -> Declare | None:
    """Return the event that declares this node's features, or None if its record already lists them."""
    record = ctx.current(folders_name(ctx.node))
    if record is not None and text_in(record.meta, "features") == " ".join(FEATURES):
        return None
    return declared(ctx.node, FEATURES)


def is_too_old(features: str) -> bool:
    """Whether the features in a `Hello`, a join request or a record are those of a release before 0.8.0."""
    return REWRITES not in features.split()


def too_old_reason(agent: str) -> Reason:
    """Return why an agent is refused. A close frame holds 120 bytes, which suffices if `agent` is "your agent"."""
    advice = "upgrade it to 0.8.0, then to the current release (docs/reference/upgrading.md)"
    return Reason(Code.PEER_TOO_OLD, f"{agent} is older than 0.8.0: {advice}")


class Capabilities:
    """Answers which members lack a feature, and returns the control records that this node should create."""

    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members
        # Since when each member has had no record; None before the first call of `without_folders`.
        self._unknown_since_ms: dict[NodeId, int] | None = None
        self._hello_features: dict[NodeId, tuple[str, ...]] = {}  # of the peers whose record had not arrived
        self._unknown_at_upgrade: frozenset[NodeId] = frozenset()  # the members without a record at our own upgrade

    def declaration(self) -> Declare | None:
        """Return the event that declares what this node supports, or None if its record already says that."""
        has_record = self.ctx.current(folders_name(self.ctx.node)) is not None
        if has_record and self.features_of(self.ctx.node) == FEATURES:
            return None
        return declared(self.ctx.node, FEATURES)

    def on_record(self, record: Record) -> Declare | None:
        """Return the event that corrects a peer's outdated statement about this node's features, if this is one."""
        by_peer = record.origin != self.ctx.node and record.name == folders_name(self.ctx.node)
        return self.declaration() if by_peer else None

    def downgraded(self, node: NodeId, features: str) -> Declare | None:
        """Return the event that corrects a peer's record if its `Hello` lacks some of the recorded features."""
        stated = tuple(features.split())
        greeted = {**self._hello_features, node: stated}
        current = filter(self.members.peers.__contains__, greeted)
        self._hello_features = {peer: greeted[peer] for peer in current if not self.features_of(peer)}
        if any(feature not in stated for feature in self.features_of(node)):
            return declared(node, stated)
        return None

    def features_of(self, node: NodeId) -> tuple[str, ...]:
        """Return the later features that a node's record lists."""
        record = self.ctx.current(folders_name(node))
        return tuple(text_in(record.meta, "features").split()) if record else ()

    def lacks(self, node: NodeId, feature: str) -> bool:
        """Whether a peer is known to run a release without a feature."""
        if features := self._known_features(node):
            return feature not in features
        return self._recorded_support(node) is not FolderSupport.UNKNOWN

    def known_to_lack(self, feature: str) -> list[NodeId]:
        """Return the listed hosts, and the nodes that are around, that are known to run a release without a feature."""
        return [node for node in self.lacking(feature) if self.lacks(node, feature)]

    def lacks_streams(self, node: NodeId) -> bool:
        """Whether a record says that a peer runs a release without streams. Unlike in `lacking`, unknown means no."""
        if node == self.ctx.node or STREAMS in self.features_of(node):
            return False
        return self._recorded_support(node) is not FolderSupport.UNKNOWN

    def described_by(self, record: Record) -> NodeId:
        """Return the node whose features a record is about, or ""."""
        node = record.name.rpartition("/")[2]
        return node if record.name in (folders_name(node), older_name(node)) else ""

    def lacking(self, feature: str) -> list[NodeId]:
        """Return the other members that are not known to have a feature: listed hosts, and nodes that are around.

        Streams do not wait for a host that has never run: if it starts with an older release, it gets no parts.
        """
        members = self.members
        nodes = {*self.ctx.fleet.hosts, *filter(members.is_around, members.peers)}
        nodes -= {self.ctx.node, *members.removed}
        if feature == STREAMS:
            nodes = {node for node in nodes if not members.has_never_run(node)}
        return sorted(node for node in nodes if feature not in self._known_features(node))

    def has_older_root_peer(self) -> bool:
        """Whether a node of our root may take a replica that changes in place for a user's file.

        A listed host also counts while it is down, because it scans the root when it returns. A node whose release is
        unknown does not, or each new node would begin with replicas of the older form.
        """
        ctx = self.ctx
        members = self.members
        rows = filter(None, map(members.row, ctx.fleet.hosts))
        nodes = {row.node for row in rows if row.store == ctx.store}
        nodes.update(ctx.fleet.nfs_members(ctx.node), members.root_peers())
        return any(self.lacks(node, REPLICAS) for node in nodes - {ctx.node, *members.removed})

    def _known_features(self, node: NodeId) -> tuple[str, ...]:
        return self.features_of(node) or self._hello_features.get(node, ())

    def met(self, node: NodeId, folders: bool) -> str:
        """Return the name of a record to create if a peer lacks directory support and is not recorded yet, else ""."""
        if folders or self._recorded_support(node) is not FolderSupport.UNKNOWN:
            return ""
        return older_name(node)

    def without_folders(self) -> list[NodeId]:
        """Return the members that would reject a directory artifact."""
        older: list[NodeId] = []
        unknown: list[Member] = []
        for node in self.members.peers:
            may_hold = self.members.is_around(node) or self._is_older_listed_host(node)
            row = self.members.row(node)
            if not may_hold or row is None or row.excluded:
                continue
            support = self._folder_support(node)
            if support is FolderSupport.NO:
                older.append(node)
            elif support is FolderSupport.UNKNOWN:
                unknown.append(row)
        overdue = self._update_waits(unknown)
        presumed_older = [node for node in overdue if older or node in self._unknown_at_upgrade]
        return presumed_older + older

    def _update_waits(self, unknown: list[Member]) -> list[NodeId]:
        """Track how long these members have had no record, and return those whose record is overdue."""
        now_ms = self.ctx.now_ms
        waits = self._unknown_since_ms
        if waits is None:
            waits = {}
            # Right after our upgrade, a member that we knew before has had time since its last row. After a later
            # restart that does not follow, because our previous run may have ended before the record arrived.
            if self.ctx.current(folders_name(self.ctx.node)) is None:
                waits = {row.node: min(now_ms, stamp_ms(row.seq)) for row in unknown}
            self._unknown_at_upgrade = frozenset(waits)

        self._unknown_since_ms = {}
        overdue = []
        for row in unknown:
            since_ms = waits.get(row.node, now_ms)
            if now_ms - since_ms >= PATIENCE_MS:
                overdue.append(row.node)
            elif not self.members.is_alive(row.node):
                since_ms = now_ms  # a node that is down cannot send its record, so its wait restarts
            self._unknown_since_ms[row.node] = since_ms
        return overdue

    def is_recent(self, node: NodeId) -> bool:
        """Whether a member's release is known to support directory artifacts and uploads of unfinished files."""
        return node in self.members.peers and self._folder_support(node) is FolderSupport.YES

    def _is_older_listed_host(self, node: NodeId) -> bool:
        """Whether a node that is down runs an older release and is expected to return."""
        expected = node in self.ctx.fleet.hosts and node not in self.members.removed
        return expected and self._folder_support(node) is FolderSupport.NO

    def _folder_support(self, node: NodeId) -> FolderSupport:
        """Return what a node's `Hello` said if it came from the node's current run, or else what the records say."""
        belief = self.members.swim.view.get(node)
        peer = self.members.peers[node]
        if peer.instance and (belief is None or belief.instance in (0, peer.instance)):
            return FolderSupport.YES if peer.supports_folders else FolderSupport.NO
        return self._recorded_support(node)

    def _recorded_support(self, node: NodeId) -> FolderSupport:
        if self.ctx.current(folders_name(node)) is not None:
            return FolderSupport.YES
        if self.ctx.current(older_name(node)) is not None:
            return FolderSupport.NO
        return FolderSupport.UNKNOWN
