"""Tracks the sessions with other members, and dials the missing ones.

A node cannot stay connected to every member of a large cluster. It keeps sessions with the peers that SWIM names, opens
others on demand, and closes those when they are idle. Failed dials back off.
"""

from collections.abc import Container, Iterable
from dataclasses import dataclass

from protocol.backoff import backoff
from protocol.context import Context
from protocol.effects import Dial, Hangup
from protocol.messages import Hello
from protocol.values import NodeId, StoreId

DIAL_MS_MIN = 500  # the first retry: a neighbour that restarts is back in about a second
DIAL_MS_MAX = 15_000  # bounds how long a returning node waits for a peer that it cannot dial itself
DIALLING_MS_MAX = 30_000  # timeout for a dial whose result is never reported
UNUSED_MS = 120_000  # an idle session that no ring needs is closed: it costs two pings every ten seconds
MEMBERS_MAX = 10_000  # the largest fleet simulated; further names are ignored unless they are listed or alive


@dataclass(slots=True)
class Peer:
    """The connection state of one other member."""

    address: str  # empty if the peer cannot be dialled, as behind NAT
    dialling_until_ms: int = 0  # when the dial in progress times out, or 0
    next_dial_ms: int = 0  # when the backoff ends
    failed_dials: int = 0  # since its last session began
    first_dial_ms: int = 0  # since its last session ended, or 0
    used_ms: int = 0  # when its session was last needed
    parted_ms: int = 0  # when its last session ended, or 0
    down_since_ms: int = 0  # when it last went down, or else when we learned of it
    died: bool = False  # whether it was alive during this run and is down now

    # These fields come from the peer's last `Hello`.
    boot: int = 0  # its boot number
    store: StoreId = b""  # its store; the row of a replaced machine can still name the old one


class PeerTable:
    """The known members and the open sessions with them. Guests are in neither."""

    def __init__(self, ctx: Context, removed: Container[NodeId]) -> None:
        self.ctx = ctx
        self.peers: dict[NodeId, Peer] = {}  # every other member that is not gone, whether alive or not
        self.sessions: dict[NodeId, None] = {}  # the members with an open session
        self._removed = removed  # the permanently removed nodes, which are never dialled

    def add(self, node: NodeId, address: str, is_needed: bool = False) -> None:
        """Add a member, or update its address. An empty address does not replace a known one."""
        if node == self.ctx.node:
            return
        if node in self.peers:
            if address:
                self.peers[node].address = address
        elif is_needed or len(self.peers) < MEMBERS_MAX:
            self.peers[node] = Peer(address, down_since_ms=self.ctx.now_ms)
        else:
            self.ctx.report("warning", "members_full", f"{node} is ignored: the limit is {MEMBERS_MAX} members")

    def session_up(self, node: NodeId, hello: Hello) -> None:
        """Record a new session and its handshake, and reset the backoff."""
        self.add(node, hello.member.address, is_needed=True)
        peer = self.peers.setdefault(node, Peer(hello.member.address))
        peer.boot = hello.boot
        peer.store = hello.member.store
        peer.used_ms = self.ctx.now_ms
        peer.failed_dials = 0
        peer.next_dial_ms = 0
        peer.dialling_until_ms = 0
        self.sessions[node] = None

    def session_down(self, node: NodeId) -> None:
        del self.sessions[node]
        peer = self.peers[node]
        peer.parted_ms = self.ctx.now_ms
        peer.first_dial_ms = 0
        peer.next_dial_ms = self.ctx.now_ms + DIAL_MS_MIN

    def on_dial_failed(self, node: NodeId) -> None:
        peer = self.peers[node]
        peer.failed_dials += 1
        peer.next_dial_ms = self.ctx.now_ms + backoff(DIAL_MS_MIN, DIAL_MS_MAX, peer.failed_dials)
        peer.dialling_until_ms = 0

    def connect(self, node: NodeId) -> bool:
        """Return whether a session with a node is open. If not, dial the node when its backoff allows."""
        if node in self.sessions:
            self.peers[node].used_ms = self.ctx.now_ms
            return True
        if node in self.peers and self.ctx.now_ms >= self.peers[node].next_dial_ms:
            self.dial(node)
        return False

    def dial(self, node: NodeId) -> None:
        """Dial a node unless a dial is in progress. No backoff applies here, because SWIM has its own."""
        peer = self.peers.get(node)
        if peer is None or not peer.address or node in self._removed:
            return
        if self.ctx.now_ms >= peer.dialling_until_ms:
            peer.dialling_until_ms = self.ctx.now_ms + DIALLING_MS_MAX
            peer.first_dial_ms = peer.first_dial_ms or self.ctx.now_ms
            self.ctx.emit(Dial(node, peer.address))

    def mark_used(self, nodes: Iterable[NodeId]) -> None:
        """Restart the idle timeout of any sessions with these nodes."""
        for node in nodes:
            if node in self.sessions:
                self.peers[node].used_ms = self.ctx.now_ms

    def close_idle_sessions(self, needed: Container[NodeId]) -> None:
        """Close the sessions that are unused and can be dialled again. A peer behind NAT decides that itself."""
        for node in self.sessions:
            idle_ms = self.ctx.now_ms - self.peers[node].used_ms
            if idle_ms >= UNUSED_MS and node not in needed and self.peers[node].address:
                self.ctx.emit(Hangup(node, "the session is idle and not needed for gossip"))
