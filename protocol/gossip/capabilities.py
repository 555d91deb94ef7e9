"""Which members know folders as artifacts. An older release refuses their bytes, so while one is there that may have to
hold a checkpoint, checkpoints go file by file, as they always did.

Each node says it in its `Hello`, which settles the question for that life of it. For members without a session to it,
it says so once for all by a record without meta, `spore/folders/NODE`. That is believed until a `Hello` says otherwise:
the next life of a node may run an older release again, but most only start anew.

An older release says nothing, so whoever meets one says it for it: `spore/older/NODE`. That stands until the node's own
word is there. So it is known at once after a restart: a folder that is taken in by mistake may never become durable.

Silence alone proves little: a new node may be paused before its record has spread. A silent member counts as older only
if we knew it before this start, or if some other member is known to be older.
"""

from __future__ import annotations

from protocol.clock import stamp_ms
from protocol.context import Context
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import Membership
from protocol.values import NodeId

PATIENCE_MS = 10_000  # a member without a session to us that has just started says so within seconds


def folders_name(node: NodeId) -> str:
    """The name of the record in which a node says that it knows folders."""
    return f"{RESERVED_KIND}/folders/{node}"


def older_name(node: NodeId) -> str:
    """The name of the record that says of a node that it was met with a release that knows no folders."""
    return f"{RESERVED_KIND}/older/{node}"


class Capabilities:
    """Asked now and then, by whoever is about to make an artifact of a folder."""

    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members
        self._since_ms: dict[NodeId, int] | None = None  # when a member was first seen without its word
        self._inherited: frozenset[NodeId] = frozenset()  # the members that were silent when this process started

    def declaration(self) -> str:
        """The name of the record that this node is to make at its start; nothing where it stands already."""
        name = folders_name(self.ctx.node)
        return name if self.ctx.current(name) is None else ""

    def met(self, node: NodeId, folders: bool) -> str:
        """The name of the record that this node is to make of a peer that has greeted it; mostly nothing."""
        return "" if folders or self._recorded(node) is not None else older_name(node)

    def without_folders(self) -> list[NodeId]:
        """The members that would refuse a folder."""
        now, members = self.ctx.now_ms, self.members
        around = [members.row(node) for node in members.peers if members.is_around(node) or self._comes_back(node)]
        rows = {row.node: row for row in around if row is not None and not row.excluded}
        words = {node: self._word(node) for node in rows}
        silent = [node for node, word in words.items() if word is None]
        if self._since_ms is None:  # whom we know from an earlier life has had time since it last spoke of itself
            knew = self.ctx.current(folders_name(self.ctx.node)) is None  # else that life may have ended too early
            self._since_ms = {node: min(now, stamp_ms(rows[node].seq)) for node in silent} if knew else {}
            self._inherited = frozenset(silent)
        self._since_ms = {node: self._silent_since(self._since_ms.get(node, now), node) for node in silent}
        late = [node for node, since_ms in self._since_ms.items() if now - since_ms >= PATIENCE_MS]
        older = [node for node, word in words.items() if word is False]
        return [node for node in late if older or node in self._inherited] + older

    def is_recent(self, node: NodeId) -> bool:
        """Whether a member has said that it is of a release that knows folders, and so what a guess is."""
        return node in self.members.peers and self._word(node) is True

    def _comes_back(self, node: NodeId) -> bool:
        """Whether one that is away is of an older release, and still expected."""
        return node in self.ctx.fleet.hosts and node not in self.members.removed and self._word(node) is False

    def _silent_since(self, since_ms: int, node: NodeId) -> int:
        """One that died before it had time to say so has time when it is back."""
        had_time = self.ctx.now_ms - since_ms >= PATIENCE_MS
        return since_ms if had_time or self.members.is_alive(node) else self.ctx.now_ms

    def _word(self, node: NodeId) -> bool | None:
        """Whether a node knows folders; None while nothing was said."""
        belief = self.members.swim.view.get(node)
        life, folders = self.members.peers[node].greeted
        if life and (belief is None or belief.instance in (0, life)):
            return folders
        return self._recorded(node)

    def _recorded(self, node: NodeId) -> bool | None:
        if self.ctx.current(folders_name(node)) is not None:
            return True
        return False if self.ctx.current(older_name(node)) is not None else None
