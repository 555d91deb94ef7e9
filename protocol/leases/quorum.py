"""Counts the persistent nodes, which decide whether an attempt of a run may begin or call its result safe.

A replaced machine may have forgotten a run that only an absent node still knows. `spore/folders/NODE/voter` therefore
names the store with which a node votes, and a node with another store abstains until it has caught up. A node without
that record is new, and votes.
"""

from collections.abc import Collection
from dataclasses import dataclass

from protocol.events import CatchUp, Declare
from protocol.gossip.capabilities import folders_name
from protocol.gossip.members import Membership
from protocol.streams.view import StreamView
from protocol.swim.claims import Standing
from protocol.values import NodeId, text_in

DIALLED_MAX = 16  # persistent nodes; in a larger cluster, those without a session count as present while they are alive
DIALLING_MS = 60_000  # after a start; several rounds of dials, and longer than a brief network fault


@dataclass(frozen=True, slots=True)
class Quorum:
    """The persistent nodes as one node sees them at one moment."""

    members: Membership
    others: frozenset[NodeId]  # the persistent nodes besides this one
    absent: frozenset[NodeId]  # those that are not alive, and so may know a run that the others do not
    present: int  # the live ones, including this node
    abstaining: frozenset[NodeId]  # the live ones that may have forgotten a run

    @classmethod
    def of(cls, view: StreamView) -> Quorum:
        members, others = view.members, _other_persistent_nodes(view)
        absent = frozenset(node for node in others if not members.is_alive(node))
        is_persistent = not members.is_ephemeral(view.ctx.node)
        live = (others - absent) | ({view.ctx.node} if is_persistent else set())
        abstaining = frozenset(node for node in live if len(others) <= DIALLED_MAX and _is_replaced(view, node))
        return cls(members, others, absent, len(live), abstaining)

    def is_outnumbered(self) -> bool:
        """Whether the nodes that are out of reach are enough to have let another attempt begin."""
        return len(self.absent) > self.present

    def has_caught_up(self, answered: Collection[NodeId]) -> bool:
        """Whether a majority is alive, and this node has the records of one of them."""
        if not self.others:
            return bool(answered) or not self.members.has_contact()
        return self._has_majority_without(set()) and not self.others.isdisjoint(answered)

    def may_start_term(self, answered: Collection[NodeId]) -> bool:
        """Whether a majority, if there are any persistent nodes, is in contact.

        Half is too few, because the other half could start a term as well.
        """
        dialled = self.to_dial()
        unanswered = {node for node in self.others - self.absent if node not in answered}
        return self._has_majority_without({node for node in unanswered if node in dialled or self._is_silent(node)})

    def _has_majority_without(self, silent: set[NodeId]) -> bool:
        if not (self.absent or silent):
            return True  # no other node can know more
        lost_votes = len(self.abstaining | silent)
        return len(self.absent) + lost_votes < self.present - lost_votes

    def expects_more_answers(self, answered: Collection[NodeId]) -> bool:
        """Whether a persistent node may still answer. One that seems absent may only not be dialled yet."""
        if self.members.ctx.scope is not None:
            return False  # a guest asks only the members that serve it
        if len(self.others) > DIALLED_MAX:
            return False  # an attempt does not dial that many
        return not self.others.issubset(answered)

    def to_dial(self) -> tuple[NodeId, ...]:
        """Return the live nodes that an attempt connects to before it starts a term."""
        if len(self.others) > DIALLED_MAX:
            return ()
        return tuple(sorted(node for node in self.others - self.absent if self.members.peers[node].address))

    def _is_silent(self, node: NodeId) -> bool:
        """Whether a node that seems alive is suspected, or was asked in vain. Failure detection takes seconds."""
        members, peer = self.members, self.members.peers[node]
        was_dialled = peer.failed_dials > 0 or peer.dialling_until_ms > 0
        return node in members.sessions or was_dialled or members.standing(node) is not Standing.ALIVE


def register_vote(view: StreamView) -> Declare | CatchUp | None:
    """Return the next step, if any, towards voting with this node's store. A driver calls this every few seconds.

    A replaced node needs the records of half of the persistent nodes, because each earlier majority has one of those.
    """
    ctx = view.ctx
    if view.members.is_ephemeral(ctx.node) or _voting_store(view, ctx.node) == ctx.store.hex():
        return None
    quorum = Quorum.of(view)
    if ctx.node in quorum.abstaining:
        answered = quorum.others & view.level_with(0)
        if answered != quorum.others and 2 * len(answered - quorum.abstaining) <= len(quorum.others):
            return CatchUp(quorum.to_dial())
    elif not (quorum.others > quorum.absent and view.is_up_to_date()):
        return None  # the record of an earlier store may still arrive
    return Declare(0, _voter_name(ctx.node), (("store", ctx.store.hex()),))


def _voter_name(node: NodeId) -> str:
    return f"{folders_name(node)}/voter"  # members send this prefix to guests


def _voting_store(view: StreamView, node: NodeId) -> str:
    record = view.ctx.current(_voter_name(node))
    return text_in(record.meta, "store") if record else ""


def _is_replaced(view: StreamView, node: NodeId) -> bool:
    row = view.members.current_row(node)
    return row is not None and _voting_store(view, node) not in ("", row.store.hex())


def _other_persistent_nodes(view: StreamView) -> frozenset[NodeId]:
    """Return the persistent members. Until a peer answers, an excluded one counts if there is no other."""
    ctx, members = view.ctx, view.members
    known = {node for node in members.peers if members.row(node)}
    if not _knows_the_members(view, known):
        known.update(ctx.fleet.hosts)
    known -= {ctx.node, *members.removed}
    persistent = frozenset(node for node in known if not members.is_ephemeral(node))
    storing = frozenset(node for node in persistent if not _is_excluded(view, node))
    return storing if storing or members.alive else persistent


def _knows_the_members(view: StreamView, known: Collection[NodeId]) -> bool:
    """Whether a host of the hosts file that has no member row here has never joined.

    A new machine may reach only other new ones, which know no more members than it does. An issuer knows those that it
    admitted. Until this node knows an issuer, it must have had time to dial the other hosts.
    """
    ctx, members = view.ctx, view.members
    if not members.alive:
        return False
    issuers = [host.name for host in ctx.fleet.hosts.values() if host.issuer]
    peers = set(known) - {ctx.node}
    if issuers == [ctx.node] or not peers.isdisjoint(issuers):
        return True
    is_guest = ctx.scope is not None  # it has the rows from the member that admitted it
    has_dialled_all = members.swim.state.running_ms >= DIALLING_MS
    return (is_guest or has_dialled_all) and any(not members.is_ephemeral(node) for node in peers)


def _is_excluded(view: StreamView, node: NodeId) -> bool:
    row = view.members.row(node)
    return row.excluded if row is not None else view.ctx.fleet.host(node).excluded
