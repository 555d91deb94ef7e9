"""Detects and verifies shared-root peers: nodes whose root is the same directory as ours.

Two stores with one UUID may be the same directory, or one may be a copy of the other. Each node therefore writes a
marker file with a per-run nonce and sends the nonce to the other, which polls for the file for longer than NFS caches a
directory. If the file appears, the root is shared, whatever the hosts file says. If not, the root was copied and an
error is logged; the two still count as one store, which is the safe error. A declared shared-root peer with a different
store is also logged.

A file that a shared-root peer holds is indexed at once from its claim file, so that this node can serve it too. Its
private files are indexed only while it is down (takeover.py).
"""

from collections.abc import Iterable
from dataclasses import dataclass
from random import Random

from protocol.context import Context
from protocol.effects import CheckHeld, ClaimFiles, Index, LookForMark, Mark
from protocol.errors import Code, Reason
from protocol.events import Indexed, MarkSeen
from protocol.gossip.members import Membership
from protocol.messages import RootPeerHello
from protocol.names import OWN_FOLDER
from protocol.shared_roots.takeover import Takeover
from protocol.transfers.publication import Publications
from protocol.values import Batch, Digest, Holding, NodeId, Rows, State

CHECK_MS = 5_000  # between checks for a marker file
CACHED_MS_MAX = 90_000  # an NFS client caches a directory's attributes and listing for 60 s (acdirmax)
NONCE_BITS = 128
ROOT_PEERS_MAX = 256  # further nodes on one root are not verified


@dataclass(slots=True)
class RootPeer:
    """A node whose store has our UUID, and the state of the search for its marker file."""

    nonce: bytes
    since_ms: int
    next_ms: int
    looking: bool = False
    seen: bool = False
    missed: bool = False  # the marker file did not appear within `CACHED_MS_MAX`


class SharedRootPeers:
    """Verifies which peers share our root directory, reports misconfigurations, and indexes those peers' files."""

    def __init__(self, ctx: Context, members: Membership, publications: Publications, random: Random) -> None:
        self.ctx = ctx
        self.members = members
        self.policy = publications.policy
        self.takeover = Takeover(publications)
        self.nonce = random.getrandbits(NONCE_BITS).to_bytes(NONCE_BITS // 8, "big")
        self.root_peers: dict[NodeId, RootPeer] = {}
        self._greeted: dict[NodeId, None] = {}  # peers that got our nonce over the current session
        self._contradictions: dict[NodeId, Reason] = {}

    def boot(self) -> None:
        self.ctx.emit(Mark(self.nonce))
        self.takeover.boot()

    def session_up(self, peer: NodeId) -> None:
        """Send our nonce again at the next tick, because the peer may have restarted or missed it."""
        self._greeted.pop(peer, None)

    def tick(self) -> None:
        for node in self.members.root_peers():
            if node not in self._greeted:
                self._tell(node)
        for node, root_peer in self.root_peers.items():
            if not (root_peer.seen or root_peer.looking) and root_peer.next_ms <= self.ctx.now_ms:
                self._check_mark(node, root_peer)
        self._compare_with_the_hosts_file()
        self.takeover.tick()

    def _tell(self, node: NodeId) -> None:
        if self.members.connect(node):
            self._greeted[node] = None
            self.ctx.send(node, RootPeerHello(self.ctx.store, self.nonce))

    def on_root_peer_hello(self, peer: NodeId, message: RootPeerHello) -> None:
        """Start looking for the marker file of a node that reports our store's UUID."""
        known = self.root_peers.get(peer)
        if message.store != self.ctx.store or len(self.root_peers) >= ROOT_PEERS_MAX:
            return
        if known is None or known.nonce != message.nonce:
            self.root_peers[peer] = RootPeer(message.nonce, self.ctx.now_ms, self.ctx.now_ms)
            self._check_mark(peer, self.root_peers[peer])

    def _check_mark(self, node: NodeId, root_peer: RootPeer) -> None:
        root_peer.looking = True
        root_peer.next_ms = self.ctx.now_ms + CHECK_MS
        self.ctx.emit(LookForMark(node, root_peer.nonce))

    def on_mark_seen(self, event: MarkSeen) -> None:
        root_peer = self.root_peers.get(event.peer)
        if root_peer is None or root_peer.nonce != event.nonce:
            return
        root_peer.looking = False
        if event.found:
            self._found(event.peer, root_peer)
        elif not root_peer.missed and self.ctx.now_ms - root_peer.since_ms >= CACHED_MS_MAX:
            root_peer.missed = True
            self.ctx.writers.record_root(event.peer, is_ours=False)
            self._contradict(
                event.peer,
                f"the root of {event.peer} is a different directory with our UUID, so one is a copy: stop one agent, "
                "remove .spore/store from its root, and start it again",
            )

    def _found(self, node: NodeId, root_peer: RootPeer) -> None:
        root_peer.seen, root_peer.missed = True, False
        self.ctx.writers.record_root(node, is_ours=True)
        self._contradictions.pop(node, None)
        self.ctx.emit(ClaimFiles())
        if node not in self.ctx.fleet.nfs_members(self.ctx.node):
            self.ctx.report("info", "mate_found", f"{node} shares our root but is not in our nfs_sharing_groups")

    def _compare_with_the_hosts_file(self) -> None:
        for node in self.ctx.fleet.nfs_members(self.ctx.node):
            member = self.members.alive.get(node)
            if member is None:
                continue
            if member.store == self.ctx.store:
                if not self.root_peers.get(node, RootPeer(b"", 0, 0)).missed:
                    self._contradictions.pop(node, None)
            else:
                self._contradict(
                    node,
                    f"the hosts file says that {node} shares our root, but it has a different one, so each counts "
                    "separately; correct nfs_sharing_groups or the mount",
                )

    def _contradict(self, node: NodeId, message: str) -> None:
        if self._contradictions.get(node) != message:
            self._contradictions[node] = Reason(Code.SHARED_ROOT, message)
            self.ctx.report("error", "mate_contradicted", message)

    def contradictions(self) -> dict[NodeId, Reason]:
        """Return, by node, how the actual roots contradict the hosts file or the store UUIDs."""
        return dict(self._contradictions)

    def on_rows(self, rows: Rows) -> None:
        """Index the files that shared-root peers hold in our store. A record may arrive after its holdings."""
        theirs = list(filter(self._is_root_peers, rows.holdings))
        self.takeover.on_holdings(theirs)
        self._check_own_files(holding.digest for holding in theirs if not holding.present)
        if self.ctx.host.nfs_group or self.root_peers:
            for record in rows.records:
                theirs += filter(self._is_root_peers, self.ctx.catalog.holdings(record.digest))
        for digest in dict.fromkeys(holding.digest for holding in theirs if holding.present):
            if self.ctx.places(digest):
                continue
            for record in self.ctx.catalog.sharers(digest):
                for path in self.policy.paths(record):
                    self.ctx.emit(Index(record, path))

    def _check_own_files(self, retracted: Iterable[Digest]) -> None:
        """Check the copies that we announce and a root peer has lost. No event reports a deletion on its host."""
        digests = tuple(filter(self.ctx.states, dict.fromkeys(retracted)))
        if digests:
            self.ctx.emit(CheckHeld(self.ctx.node, digests, digests))

    def _is_root_peers(self, holding: Holding) -> bool:
        return holding.store == self.ctx.store and holding.node != self.ctx.node

    def on_indexed(self, event: Indexed) -> None:
        """Record the path of a file that a peer wrote to our shared root. The peer remains its holder."""
        if event.path.startswith(f"{OWN_FOLDER}/"):
            self.takeover.on_indexed(event)
            return
        if event.place is None or (event.record.state is State.DELETED and not event.place.published):
            return
        if not self.ctx.holds(event.record.digest) or self.ctx.place(event.place.path) is not None:
            return
        self.ctx.commit(Batch(places=(event.place,)), lambda: None)
