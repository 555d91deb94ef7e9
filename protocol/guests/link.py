"""A guest's side of its sessions with members. It replaces anti-entropy, because a guest has only a part of the rows.

The guest keeps sessions with a few members, and follows two of them: each lists the scope once and then sends every
change. Before a decision about a run, every connected member lists that run again.

Members enforce the scope. `screen` only saves sending what they would ignore.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from protocol import effects as f
from protocol import messages as m
from protocol.context import Context
from protocol.gossip.anti_entropy import AntiEntropy
from protocol.gossip.members import GUEST_HEARTBEAT_MS, Membership
from protocol.gossip.rumors import pages
from protocol.gossip.sync_progress import keep_only
from protocol.holds import HELD
from protocol.placement.ranking import weight
from protocol.scope import Access, GuestScope
from protocol.streams.lease_record import CLAIMS, LEASES
from protocol.streams.trash import DELETED
from protocol.values import NO_DIGEST, Batch, Hlc, NodeId, Record, RecordKey, Rows
from protocol.walks import Walk, Walks

SESSIONS_MAX = 8  # kept open: every member of a small fleet. Others are dialled on demand
FOLLOWED_MAX = 2  # one may die unnoticed for a while
RELIST_MS_MIN = 600_000  # a new listing repairs what a failed commit or a member's bulk catch-up left out
RELIST_SHARE = 100  # listing takes at most a hundredth of the time
STALLED_MS = 5_000  # a run stops waiting for a listing that has delivered no rows for this long
_AWAITED = (HELD, DELETED, LEASES, CLAIMS)  # a procedure waits until members have these records
_SENT = (m.ScopeWanted, m.Offer, m.Unreachable, m.Confirm, m.Farewell, m.Goodbye)  # besides rows


@dataclass(frozen=True, slots=True)
class _Listing:
    asked_ms: int
    runs: tuple[str, ...]  # empty for the whole scope


def _offered_to(peer: NodeId, effects: f.Effects) -> set[RecordKey]:
    messages = (effect.message for effect in effects if isinstance(effect, f.Send) and effect.peer == peer)
    return {item.record.key for message in messages if isinstance(message, m.Offer) for item in message.parcels}


class GuestLink(AntiEntropy):
    def __init__(self, ctx: Context, members: Membership, random: Random, walks: Walks, scope: GuestScope) -> None:
        super().__init__(ctx, members, random)
        self.walks = walks
        self.scope = scope
        self._followed: dict[NodeId, int] = {}  # when each is listed again
        self._listing: dict[NodeId, _Listing] = {}  # in progress
        self._wanted: dict[NodeId, set[str]] = {}  # the runs for each member's next listing; "" is the whole scope
        self._listed: dict[NodeId, dict[str, int]] = {}  # when the last complete listing of each of those was requested
        self._advanced_ms: dict[NodeId, int] = {}  # the last request or arrival of rows in each member's listing
        self._confirmed: dict[NodeId, dict[str, Hlc]] = {}  # this guest's records under `_AWAITED` that each member has
        self._heartbeat_ms = 0

    @property
    def access(self) -> Access:
        return Access(self.ctx.node, self.scope, self.ctx.fleet)

    def change_scope(self, scope: GuestScope) -> None:
        """Reconnect and list again, because members read the scope from a session's certificate."""
        self.scope = self.ctx.scope = scope
        self._listed = {}
        self._listing = {}
        for peer in self.members.sessions:
            self.ctx.emit(f.Hangup(peer, "this guest has a new scope"))

    def is_catching_up(self) -> bool:
        return not self._listed

    def is_receiving_backlog(self) -> bool:
        return not self._listed

    def catch_up(self, since_ms: int | None = None, run: str = "") -> None:
        peers = sorted(self.members.sessions) if since_ms is None else self._unanswered(since_ms, run)
        for peer in peers:
            self._list(peer, run.partition("/")[0])  # without the seat

    def is_listing(self, since_ms: int, run: str = "") -> bool:
        """Whether the listing of a member that has not answered since `since_ms` has advanced within `STALLED_MS`.

        That includes a listing that began too early and has just ended, because the next `catch_up` repeats it.
        """
        advanced_ms = [self._advanced_ms.get(peer, 0) for peer in self._unanswered(since_ms, run)]
        return any(self.ctx.now_ms - each < STALLED_MS for each in advanced_ms)

    def _unanswered(self, since_ms: int, run: str) -> list[NodeId]:
        return sorted(self.members.sessions.keys() - self.level_with(since_ms, run))

    def level_with(self, since_ms: int, run: str = "") -> set[NodeId]:
        name = run.partition("/")[0]
        return {peer for peer, asked_ms in self._listed.items() if asked_ms.get(name, asked_ms.get("", -1)) >= since_ms}

    def peers_with(self, records: Collection[Record], since_ms: int) -> set[NodeId]:
        """Return the members that have listed these holds, deletions, leases or claims of this guest."""
        return {peer for peer, stamps in self._confirmed.items() if all(stamps.get(r.name) == r.hlc for r in records)}

    def on_records(self, peer: NodeId, records: Iterable[Record]) -> None:
        if peer in self._listing:
            self._advanced_ms[peer] = self.ctx.now_ms
        for record in records:
            if record.origin == self.ctx.node and record.name.startswith(_AWAITED):
                stamps = self._confirmed.setdefault(peer, {})
                stamps[record.name] = max(record.hlc, stamps.get(record.name, 0))

    def session_up(self, peer: NodeId, fold: tuple[int, int]) -> None:
        self._followed.pop(peer, None)
        self._listing.pop(peer, None)
        self._follow()

    def tick(self) -> None:
        members = self.members
        for node in self._homes():
            members.connect(node)
        keep_only(members.sessions, self._followed, self._listing, self._wanted, self._confirmed)
        self._follow()
        if members.sessions and self.ctx.now_ms >= self._heartbeat_ms:
            self._heartbeat_ms = self.ctx.now_ms + GUEST_HEARTBEAT_MS
            members.own_row.advertise_again()

    def _homes(self) -> list[NodeId]:
        """Return the members to keep sessions with. Without a session, those that failed least often come first."""
        members, hosts = self.members, self.ctx.fleet.hosts
        peers = {node: peer for node, peer in members.peers.items() if peer.address and node not in members.removed}
        if not members.sessions:
            return sorted(peers, key=lambda node: (peers[node].failed_dials, node not in hosts))[:SESSIONS_MAX]
        alive = (node for node in peers if node in members.alive)
        ranked = sorted(alive, key=lambda node: (not self.ctx.fleet.host(node).issuer, *self._rank(node)))
        return [*ranked[:SESSIONS_MAX], *(node for node in self._followed if node in members.sessions)]

    def _rank(self, node: NodeId) -> tuple[bool, bytes]:
        return self.members.is_ephemeral(node), weight(self.ctx.node.encode(), node)

    def _follow(self) -> None:
        unfollowed = sorted((peer for peer in self.members.sessions if peer not in self._followed), key=self._rank)
        for peer in unfollowed[: FOLLOWED_MAX - len(self._followed)]:
            self._followed[peer] = 0
        for peer, due_ms in self._followed.items():
            if self.ctx.now_ms >= due_ms and peer not in self._listing:
                self._followed[peer] = self.ctx.now_ms + RELIST_MS_MIN
                self._list(peer)
                self.walks.advance(Walk(self.access.prefixes(write_only=True), partial(self._resend, peer)))

    def _list(self, peer: NodeId, run: str = "") -> None:
        """Begin a listing unless one is in progress. It covers the requests that came during the previous one."""
        wanted = self._wanted[peer] = {run, *self._wanted.get(peer, ())}
        if peer in self._listing:
            return
        del self._wanted[peer]
        needs_all = not self._listed or "" in wanted or len(wanted) > m.LISTED_RUNS_MAX
        runs = () if needs_all else tuple(sorted(wanted))
        self._listing[peer] = _Listing(self.ctx.now_ms, runs)
        self._ask_for_page(peer, m.ScopeWanted(first=True, follow=peer in self._followed, runs=runs))

    def _ask_for_page(self, peer: NodeId, request: m.ScopeWanted) -> None:
        self._advanced_ms[peer] = self.ctx.now_ms
        self.ctx.send(peer, request)

    def _resend(self, peer: NodeId, walk: Walk, records: list[Record]) -> None:
        """Send our deletions and control records again, since no WAL entry repeats them until they have arrived."""
        bare = Rows(tuple(r for r in records if r.origin == self.ctx.node and r.digest == NO_DIGEST))
        for page in pages(bare) if bare else ():
            self.ctx.send(peer, m.RowsMessage(page))
        if not walk.is_done and peer in self.members.sessions:
            self.walks.advance(walk)

    def on_page(self, peer: NodeId, page: m.ScopePage) -> None:
        """Ask for the next page of a listing, or end it, once the rows before this message are committed."""
        listing = self._listing.get(peer)

        def committed() -> None:
            if listing is None or self._listing.get(peer) is not listing:
                return
            if page.more:
                self._ask_for_page(peer, m.ScopeWanted(first=False))
                return
            del self._listing[peer]
            if listing.runs:
                self._listed[peer] = self._listed.get(peer, {}) | dict.fromkeys(listing.runs, listing.asked_ms)
                return
            self._listed[peer] = {"": listing.asked_ms}
            if self._followed.get(peer):
                pause_ms = max(RELIST_MS_MIN, RELIST_SHARE * (self.ctx.now_ms - listing.asked_ms))
                self._followed[peer] = self.ctx.now_ms + pause_ms

        self.ctx.commit(Batch(), committed, lambda error: self.ctx.emit(f.Hangup(peer, "this guest's disk failed")))

    def screen(self, effects: f.Effects) -> f.Effects:
        screened: f.Effects = []
        for effect in effects:
            if not isinstance(effect, f.Send) or isinstance(effect.message, _SENT):
                screened.append(effect)
            elif isinstance(effect.message, m.RowsMessage):
                rows = self._own(effect.message.rows, _offered_to(effect.peer, effects))
                if rows:
                    screened.append(replace(effect, message=m.RowsMessage(rows)))
        return screened

    def _own(self, rows: Rows, offered: Collection[RecordKey]) -> Rows:
        """Return this guest's rows, except the records that the member gets in an offer."""
        node, access = self.ctx.node, self.access
        own = (record for record in rows.records if record.origin == node and record.key not in offered)
        records = tuple(record for record in own if access.may_write(record.name))
        return Rows(records, members=tuple(member for member in rows.members if member.node == node))
