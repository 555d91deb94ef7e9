"""Answers which nodes are alive, and whose copies count as replicas.

Three sources describe a node, and each can be ahead of the others: the hosts file lists it, its member row states its
store and role, and SWIM observes whether it runs. `Membership` combines them for the rest of the core. A node is:

- *alive* if SWIM believes so and its member row is known, with or without a session, unless its release is too old;
- *around* if it is alive or only briefly down, so that a restart causes no repairs;
- *expected* if its absence should be reported.

`Membership` also executes SWIM's outputs. It leaves sessions to `peers`, this node's row to `own_row`, and cached
results to `live_members`.

Guests have member rows, but are not in `peers`, `sessions` or `alive`, so nothing is gossiped to or placed on them.

A *rental* is a guest, or an ephemeral member that the hosts file does not list. A fleet uses thousands, so a rental is
on the rings only while it is alive. After an hour's absence it is *gone*: only its row remains, which no loop reads.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain
from random import Random

from protocol.clock import stamp_ms
from protocol.context import Context
from protocol.effects import Admit, Dial, Hangup, SetTimer
from protocol.gossip.features import FEATURES
from protocol.gossip.guest_view import GuestView
from protocol.gossip.live_members import LiveMembers, placement_fields
from protocol.gossip.own_row import USED_SHARE, OwnRow
from protocol.gossip.peers import PeerTable
from protocol.messages import Hello
from protocol.placement.ranking import PlacementCandidate, PlacementCandidates
from protocol.scope import is_guest
from protocol.swim.claims import Changed, Claim, NeedSession, Output, SendMessage, Standing, Twin, Verdict, Wake
from protocol.swim.claims import Message as SwimMessage
from protocol.swim.machine import Swim
from protocol.swim.reconnection import RANDOM_DIAL_MS, REAP_MS
from protocol.swim.rings import Rings
from protocol.swim.view import NOTHING, Base
from protocol.values import Holding, Member, NodeId, Presence, StoreId, newer

FIRST_DIALS_MS = 5_000  # the first tick after a start dials peers; this allows for a busy machine
REPAIR_GRACE_MS = 60_000  # the copies of a node that is down for less than this are not repaired
WAKE = "swim"  # the token of the timer that Swim asks for
FOREVER_MS = 1 << 60  # the downtime of a node that is not expected back; it exceeds every grace period
AUDITED_MS = 600_000  # an audited node may be destroyed for this long, so no eviction relies on its copies
AUDITED_BRIEF_MS = 1_000  # the same for automatic audits, which would otherwise prevent all eviction
GUEST_HEARTBEAT_MS = 30_000  # a guest advertises its row this often, because SWIM does not probe it
GUEST_SILENT_MS = 75_000  # one heartbeat may be lost
RENTAL_EXPECTED_MS = 86_400_000  # a rental that vanished with data at risk is reported as down for this long
SEARCHED_MS = 8 * 86_400_000  # the certificate of a rental that has been cut off for longer has expired
LAST_SEEN_MAX = 8  # rentals that may be alive at a start however old their rows are, since this node was down


class Membership:
    """This node's knowledge of the members and guests of its cluster."""

    def __init__(self, ctx: Context, random: Random, boot: int, base: Base = NOTHING) -> None:
        self.ctx = ctx
        self.removed: dict[NodeId, None] = {}  # permanently removed nodes (removed_nodes.py)
        self._audited_until_ms: dict[NodeId, int] = {}  # until when each node may be destroyed; see `mark_audited`

        # Member rows.
        self.live = LiveMembers(ctx)
        self.own_row = OwnRow(ctx, self.live)
        self.alive = self.live.others  # the rows of the other live members
        self._rows: dict[NodeId, Member] = {}  # the latest row of every member and guest

        # Sessions.
        self._peer_table = PeerTable(ctx, self.removed)
        self.peers = self._peer_table.peers  # every other member that is not gone, whether alive or not
        self.sessions = self._peer_table.sessions  # the members with an open session
        self._first_dials_by_ms = 0  # when the first dials after the start should have begun

        # Rentals.
        self.gone: set[NodeId] = set()  # the members that have a row, and are not in `peers`
        self._reported: set[NodeId] = set()  # the guests and gone members that users still see
        self._recent: set[NodeId] = set()  # those whose last reports may still matter; `recent` prunes it
        self._unsearched: list[Member] = []  # the rentals that `_search` has yet to dial, the last seen at the end
        self._review_due_ms = 0
        self.horizon_ms = 0  # absent rentals with older rows are forgotten; see `retention.forgetting`

        # Guests.
        self.guests: dict[NodeId, Member] = {}  # the latest row of each guest
        self.guest_since_ms: dict[NodeId, int] = {}  # when each guest last connected, or came alive elsewhere
        self._guest_sessions: dict[NodeId, None] = {}  # the guests that are connected to this node
        self._guest_seq_at_disconnect: dict[NodeId, int] = {}  # only a later row shows that the guest still runs

        # Failure detection.
        self.instance = draw_instance(random)  # the id of this run
        self.twin: Twin | None = None  # set if another machine runs as this node and this one must stop
        self._unlisted: dict[NodeId, str] = {}  # the failure domains of the members that the hosts file does not name
        self._are_rings_outdated = False  # they are rebuilt once per event
        self._changes: list[NodeId] = []  # the nodes that came up or went down since `take_changes`
        rings = Rings.build(ctx.fleet.places)
        detector = GuestView if ctx.scope else Swim
        self.swim: Swim = detector(ctx.node, self.instance, boot, rings, random, base, self.is_ephemeral, self.is_hub)

    # --- start and configuration ---

    def boot(self) -> None:
        """Load the member rows from the manifest, and apply the hosts file."""
        self._first_dials_by_ms = self.ctx.now_ms + FIRST_DIALS_MS
        rows = sorted(self.ctx.catalog.members(), key=lambda row: row.seq)
        members = [row for row in rows if not self._store_guest_row(row)]
        last_seen = [row.node for row in members if self.is_rental(row)][-LAST_SEEN_MAX:]
        for member in members:
            self._store_row(member, is_last_seen=member.node in last_seen)
            self.update_liveness(member.node)
        self.own_row.boot()
        self.on_fleet_changed()

    def on_fleet_changed(self) -> None:
        """Add the listed hosts as peers, and update our member row from the hosts file."""
        hosts = self.ctx.fleet.hosts
        listed = sorted(hosts)
        for node in listed:
            self._peer_table.add(node, hosts[node].dial_address or "", is_needed=True)
            self.gone.discard(node)
            self._unlisted.pop(node, None)
        self.swim.list_hosts(listed)
        self.own_row.on_fleet_changed()
        self._rebuild_rings()  # an unlisted node takes its own failure domain from its row
        self.live.on_fleet_changed()

    # --- this node ---

    @property
    def own(self) -> Member:
        """This node's member row, with the changes that are not advertised yet."""
        return self.live.own

    @property
    def is_store_failing(self) -> bool:
        """Whether our store is missing, hangs or returns errors now. `own.failed` follows after a grace period."""
        return self.own_row.is_store_failing

    def hello(self, boot: int) -> Hello:
        """Return our handshake message."""
        row = self.own_row.for_handshake()
        checksum = self.ctx.catalog.sketch().fold()
        hello = Hello(self.ctx.fleet.cluster, row, boot, checksum, self.swim.incarnation, self.instance)
        return replace(hello, features=" ".join(FEATURES))

    # --- liveness and copies ---

    def candidates(self, but: StoreId, kind: str = "") -> PlacementCandidates:
        """Return the stores that may hold a kind now, including ours, except the store `but` (the origin's).

        All nodes that see the same members get the same result. An exclusion in the hosts file applies at once, and one
        in a member's row applies when that row arrives.
        """
        return self.live.table(kind).without(but)

    def row(self, node: NodeId) -> Member | None:
        """Return the latest member row of a node, alive or not."""
        return self._rows.get(node)

    def rows(self) -> Iterable[Member]:
        """Return all member rows, including those of gone rentals."""
        return self._rows.values()

    def current(self) -> list[NodeId]:
        """Return the other members and guests in name order, without the rentals that are gone and not expected."""
        return sorted({*self.peers, *self._reported})

    def recent(self) -> set[NodeId]:
        """Return the current nodes, and the rentals of the last two days. A last report may be hours after its row."""
        since_ms = self.ctx.now_ms - 2 * RENTAL_EXPECTED_MS
        self._recent = {node for node in self._recent if not self.is_absent_since(node, since_ms)}
        return {self.ctx.node, *self.peers, *self._reported, *self._recent}

    def is_member(self, node: NodeId) -> bool:
        """Whether a name is or was a full member's. A guest with it could pose as the origin of its records."""
        return node == self.ctx.node or node in self.ctx.fleet.hosts or node in self.peers or node in self.gone

    def is_rental(self, row: Member) -> bool:
        return row.ephemeral and row.node not in self.ctx.fleet.hosts and row.node != self.ctx.node

    def is_alive(self, node: NodeId) -> bool:
        return node in self.alive or node == self.ctx.node or (node in self.guests and self._is_guest_alive(node))

    def _is_guest_alive(self, node: NodeId) -> bool:
        """Whether a guest is connected, or has advertised its row recently and since its session here ended."""
        row = self.guests[node]
        if node in self.removed:
            return False
        if node in self._guest_sessions:
            return True
        is_recent = self._age_ms(row) < GUEST_SILENT_MS
        is_after_disconnect = row.seq > self._guest_seq_at_disconnect.get(node, 0)
        return is_recent and is_after_disconnect and row.presence is Presence.IN

    def is_connected(self, node: NodeId) -> bool:
        """Whether a member or a guest has a session with this node."""
        return node in self.sessions or node in self._guest_sessions

    def neighbours(self) -> Sequence[NodeId]:
        """Return the peers that get our new rows: the next live, connected hub on each ring, and subscribers."""
        return self.swim.neighbours()

    def is_hub(self, node: NodeId) -> bool:
        """Whether a node is a member with an address, which the nodes behind NAT can dial."""
        if node == self.ctx.node:
            return bool(self.own.address)
        return node in self.peers and bool(self.peers[node].address)

    def standing(self, node: NodeId) -> Standing:
        """Return a node's SWIM state in our view. An unknown node counts as dead."""
        belief = self.swim.view.get(node)
        return belief.standing if belief is not None else Standing.DEAD

    def gone_ms(self, node: NodeId) -> int:
        """Return how long a node has been down: 0 if it is alive, and `FOREVER_MS` if it is not worth waiting for."""
        if self.is_alive(node):
            return 0
        peer = self.peers.get(node)
        if peer is not None and peer.died:  # we saw it go down
            may_be_destroyed = self.has_left(node) and self.was_audited(node)  # after `spore safe` or a drain
            is_lost = may_be_destroyed or node in self.removed or self.is_ephemeral(node)
        else:
            is_lost = self.has_left(node) or node in self.gone
        return FOREVER_MS if is_lost else self.ctx.now_ms - (peer.down_since_ms if peer else 0)

    def counts(self, node: NodeId, store: StoreId, is_pending: bool = False) -> bool:
        """Whether a copy that `node` announced in `store` counts as a replica.

        It counts if any live node has that store, or if the node is only briefly down. A dead, failed or replaced disk
        does not count. A stopped node does not help a version that `is_pending` to become durable.
        """
        if store in self.live.working_stores():
            return True
        if is_pending and self.has_left(node):
            return False
        row = self.current_row(node)
        return self.is_around(node) and (row is None or (row.store == store and not row.failed))

    def counted(self, holdings: Iterable[Holding]) -> list[Holding]:
        """Return the copies that count as replicas."""
        return [holding for holding in holdings if self.counts(holding.node, holding.store)]

    def copy_conditions(self) -> object:
        """Return a value that changes whenever the same rows may give another answer about copies or placement."""
        ctx = self.ctx
        rows = [self.own, *filter(None, map(self.row, self.peers))]
        peers = [(node in self.alive, self.is_around(node)) for node in self.peers]
        copies = ctx.policy_copies(None, ctx.node)
        return ctx.fleet, ctx.catalog.resets, copies, peers, [*map(placement_fields, rows)]

    def maintains(self, node: NodeId, store: StoreId) -> bool:
        """Whether `node` would retract a lost copy in `store` itself: it is up or briefly down, and has that store."""
        row = self.current_row(node)
        return self.is_around(node) and (row is None or row.store == store)

    def is_replaced(self, node: NodeId, store: StoreId) -> bool:
        """Whether `node` now has another store, and no live node has this one."""
        row = self.current_row(node)
        return row is not None and row.store != store and store not in self.live.working_stores()

    def current_row(self, node: NodeId) -> Member | None:
        """Like `row`, but this node's own has the changes that are not advertised yet."""
        return self.own if node == self.ctx.node else self._rows.get(node)

    def mark_audited(self, nodes: Iterable[NodeId], brief: bool = False) -> None:
        """Note that `spore safe` is checking these nodes, so they may be destroyed without further notice."""
        until_ms = self.ctx.now_ms + (AUDITED_BRIEF_MS if brief else AUDITED_MS)
        for node in nodes:
            if self.is_member(node):
                self._audited_until_ms[node] = max(until_ms, self._audited_until_ms.get(node, 0))

    def was_audited(self, node: NodeId) -> bool:
        """Whether `spore safe` checked a node recently. It may be destroyed, so no deletion may rely on its copies."""
        return self.ctx.now_ms < self._audited_until_ms.get(node, 0)

    def is_around(self, node: NodeId) -> bool:
        """Whether a node is alive or has been down for less than the repair grace period."""
        return self.gone_ms(node) < REPAIR_GRACE_MS

    def holders(self) -> Iterator[NodeId]:
        """Yield the members that can store copies, whether or not they are up. A member may appear twice.

        A listed host counts until it is removed, and an unlisted one while it is alive or only briefly down. An
        unlisted ephemeral node that died before this one started counts only until the peers have said who is alive.
        """
        ctx = self.ctx
        knows_who_is_alive = bool(self.alive) and ctx.now_ms >= self._first_dials_by_ms
        for node in chain((ctx.node,), ctx.fleet.hosts, self.peers):
            is_own_guest = node == ctx.node and ctx.scope is not None  # its own hosts file may list it
            if is_own_guest or ctx.fleet.host(node).excluded or node in self.removed:
                continue
            around = self.is_alive(node) if knows_who_is_alive and self.is_ephemeral(node) else self.is_around(node)
            if node in ctx.fleet.hosts or around:
                yield node

    def count_holders(self) -> bool:
        """Give the context one holder from each of up to three roots. Returns whether `min_copies` may have changed."""
        by_root: dict[str, NodeId] = {}
        for node in self.holders():
            by_root.setdefault(self.ctx.fleet.root_name(node), node)
            if len(by_root) > 2:
                break
        return self.ctx.know_holders(frozenset(by_root.values()))

    def root_peers(self) -> tuple[NodeId, ...]:
        """Return the other live nodes that have our store, in name order."""
        return self.live.root_peers()

    def policies_agree(self) -> bool:
        """Whether all live nodes have our config hash. While they do not, no replica or old version is deleted."""
        return self.live.policies_agree()

    def is_ephemeral(self, node: NodeId) -> bool:
        """Whether the hosts file or the node's own row marks a node as ephemeral."""
        row = self._rows.get(node)
        return self.ctx.fleet.host(node).ephemeral or (row is not None and row.ephemeral)

    def are_ephemeral(self, holders: Iterable[Holding | PlacementCandidate]) -> bool:
        """Whether all these holders are ephemeral, so that they may be preempted together."""
        return all(self.is_ephemeral(holder.node) for holder in holders)

    def outlast_us(self, holders: Iterable[PlacementCandidate]) -> bool:
        """Whether a holder is persistent, or this node is not."""
        return self.is_ephemeral(self.ctx.node) or not self.are_ephemeral(holders)

    def has_left(self, node: NodeId) -> bool:
        """Whether a node is down because it left on purpose or was removed, so that it is not expected back soon."""
        if self.is_alive(node):
            return False
        member = self.row(node)
        is_safe_guest = node in self.guests and not self.guests[node].at_risk_count  # guests often just disconnect
        left = node in self.removed or is_safe_guest or self.standing(node) is Standing.LEFT
        return left or (member is not None and member.presence is Presence.LEFT)

    def take_changes(self) -> list[NodeId]:
        """Return the nodes that came up or went down since the last call, and update the rings."""
        if self._are_rings_outdated:
            self._rebuild_rings()
        changes = self._changes
        self._changes = []
        return changes

    # --- sessions ---

    def session_up(self, peer: NodeId, hello: Hello) -> None:
        """Handle a member's new session. Its handshake has its row, so it can count as alive at once."""
        if peer in self.removed:  # the handshake will soon reject its certificate too
            self.ctx.emit(Hangup(peer, "it was removed from the cluster"))
        self._peer_table.session_up(peer, hello)
        self.gone.discard(peer)
        if newer(self._rows.get(peer), hello.member):
            self._store_row(hello.member)
        self._execute(self.swim.session_up(peer, hello.incarnation, hello.instance, self.ctx.now_ms))
        self.update_liveness(peer)

    def guest_up(self, row: Member) -> None:
        self._guest_sessions[row.node] = None
        self.guest_since_ms[row.node] = self.ctx.now_ms
        self._reported.add(row.node)
        self._store_guest_row(row)

    def guest_down(self, node: NodeId) -> None:
        self._guest_sessions.pop(node, None)
        if node in self.guests:
            self._guest_seq_at_disconnect[node] = self.guests[node].seq

    def _store_guest_row(self, row: Member) -> bool:
        """Apply a row if it is a guest's, and return whether it is. A row cannot turn a known member into a guest."""
        if not is_guest(row):
            return False
        if not self.is_member(row.node) and newer(self.guests.get(row.node), row):
            if not self.is_alive(row.node):
                self.guest_since_ms[row.node] = self.ctx.now_ms
            self.guests[row.node] = row
            self._rows[row.node] = row
            self.ctx.writers.record_store(row.node, row.store)
            self._update_reported(row.node)
        return True

    def on_challenge(self, peer: NodeId, incarnation: int, instance: int) -> None:
        """Have SWIM decide whether a second instance of a connected peer is a restart or a duplicate machine."""
        self._execute(self.swim.on_challenge(peer, incarnation, instance, self.ctx.now_ms))

    def session_down(self, peer: NodeId, why: str) -> None:
        """Note a closed session. SWIM then probes the peer through others before it counts as down."""
        if peer in self.sessions:
            self._peer_table.session_down(peer)
            self.ctx.report("info", "session_down", f"the session with {peer} ended: {why}")
            self._execute(self.swim.session_down(peer, self.ctx.now_ms))

    def on_dial_failed(self, peer: NodeId) -> None:
        if peer in self.peers:
            self._peer_table.on_dial_failed(peer)
            self._execute(self.swim.on_dial_failed(peer, self.ctx.now_ms))

    def connect(self, node: NodeId) -> bool:
        """Return whether a session with a node is open. If not, dial the node when its backoff allows."""
        return self._peer_table.connect(node)

    def has_contact(self) -> bool:
        """Whether a session is open, or this node has just started and its first dial of a peer has no result yet."""
        if self.sessions:
            return True
        untried = (peer for peer in self.peers.values() if peer.address and not (peer.failed_dials or peer.parted_ms))
        return any(self.ctx.now_ms < max(peer.dialling_until_ms, self._first_dials_by_ms) for peer in untried)

    def can_be_reached(self, node: NodeId) -> bool:
        """Whether a session with a node is open or could be dialled."""
        return node in self.sessions or (node in self.peers and self.is_hub(node))

    # --- departures ---

    def goodbye(self, peer: NodeId) -> None:
        """Mark a peer as having left, so that it stops being a placement target at once."""
        belief = self.swim.view.get(peer)
        if belief is not None and belief.is_alive:
            left = Claim(peer, Standing.LEFT, belief.incarnation, belief.instance)
            self._execute(self.swim.on_claims((left,), self.ctx.now_ms))

    def leave(self) -> None:
        """Announce to the peers that this node leaves."""
        self._execute(self.swim.leave(self.ctx.now_ms))

    def remove(self, node: NodeId) -> None:
        """Mark a node as permanently removed. No gossip can make it alive again."""
        self.removed[node] = None
        if self.is_connected(node):
            self.ctx.emit(Hangup(node, "it was removed from the cluster"))
        self.update_liveness(node)

    def readmit(self, node: NodeId) -> None:
        """Undo the removal of a node that has rejoined."""
        del self.removed[node]
        if node in self.peers:
            self.peers[node].next_dial_ms = 0
        self.update_liveness(node)

    def down(self) -> int:
        """Return the number of expected nodes that are not alive."""
        return sum(not self.is_alive(node) and self.is_expected(node) for node in self.current())

    def is_expected(self, node: NodeId) -> bool:
        """Whether a node should be up. An ephemeral one need not be, if it left or last reported nothing at risk."""
        row = self._rows.get(node)
        if row is None or self.is_alive(node) or not self.is_ephemeral(node):
            return node not in self.removed
        if node not in self.peers and self._age_ms(row) > RENTAL_EXPECTED_MS:
            return False
        return bool(row.at_risk_count) and not self.has_left(node)

    # --- absent rentals ---

    def _age_ms(self, row: Member) -> int:
        return self.ctx.now_ms - stamp_ms(row.seq)

    def is_absent_since(self, node: NodeId, time_ms: int, row: Member | None = None) -> bool:
        """Whether an unlisted node is down, and is unknown or a rental whose last row is older than a time."""
        row = row or self._rows.get(node)
        if row is not None and not (row.ephemeral and stamp_ms(row.seq) < time_ms):
            return False
        return not (node in self.ctx.fleet.hosts or self.swim.is_alive(node) or self.is_connected(node))

    def is_forgotten(self, row: Member) -> bool:
        return self.is_absent_since(row.node, self.horizon_ms, row)

    def forget(self, rows: Iterable[Member]) -> None:
        """Free everything about the rentals whose rows were deleted, unless they have returned since."""
        for row in rows:
            node = row.node
            if self._rows.get(node) != row or not self.is_forgotten(row):
                continue
            guest_tables = (self.guests, self.guest_since_ms, self._guest_seq_at_disconnect)
            for table in (self._rows, self.peers, self._audited_until_ms, *guest_tables):
                table.pop(node, None)
            self.gone.discard(node)
            self._reported.discard(node)
            self._recent.discard(node)
            self.swim.view.forget(node)
            self.ctx.forget_node(node)

    def _update_reported(self, node: NodeId) -> None:
        self._recent.add(node)
        row = self._rows.get(node)
        if row is not None and (self._age_ms(row) < REAP_MS or self.is_expected(node)):
            self._reported.add(node)
        else:
            self._reported.discard(node)

    def _review_rentals(self) -> None:
        """Mark the rentals that have been absent for `REAP_MS` as gone."""
        for node in self.current():
            row = self._rows.get(node)
            peer = self.peers.get(node)
            is_absent = not (self.swim.is_alive(node) or node in self.sessions)
            if row and peer and is_absent and self.is_rental(row) and self.ctx.now_ms - peer.down_since_ms >= REAP_MS:
                del self.peers[node]
                self.gone.add(node)
                self.swim.view.forget(node)
            self._update_reported(node)

    def _search(self) -> None:
        """Dial one absent rental, unless it can find us through a listed host, which it dials forever."""
        if any(self.is_alive(node) and self.is_hub(node) for node in self.ctx.fleet.hosts):
            self._unsearched = []
            return
        if not self._unsearched:
            absent = (row for row in self._rows.values() if self._may_be_cut_off(row))
            self._unsearched = sorted(absent, key=lambda row: row.seq)
        if self._unsearched and self._may_be_cut_off(row := self._unsearched.pop()):
            self.ctx.emit(Dial(row.node, row.address))

    def _may_be_cut_off(self, row: Member) -> bool:
        """Whether a rental that SWIM no longer dials may still run."""
        if self._age_ms(row) >= SEARCHED_MS or not row.address or is_guest(row) or not self.is_rental(row):
            return False
        return self.swim.view.get(row.node) is None and not self.has_left(row.node)

    # --- member rows and SWIM ---

    def on_member(self, member: Member) -> bool:
        """Apply a committed member row. Returns whether the eligible stores may have changed."""
        if member.node == self.ctx.node or self._store_guest_row(member):
            return False
        before = self.alive.get(member.node)
        if newer(self._rows.get(member.node), member):
            self._store_row(member)
        self.update_liveness(member.node)
        return before is not None and member.seq >= before.seq and placement_fields(before) != placement_fields(member)

    def has_lost_store(self, member: Member) -> bool:
        """Whether this new row reports that a node's store has failed or was replaced."""
        before = self._rows.get(member.node)
        return before is not None and (before.store != member.store or member.failed > before.failed)

    def has_gained_room(self, member: Member) -> bool:
        """Whether this new row reports that a node accepts replicas again, or has clearly more free space."""
        before = self._rows.get(member.node)
        if before is None or member.seq <= before.seq or not member.accepting:
            return False
        gained_bytes = (member.capacity_bytes - member.used_bytes) - (before.capacity_bytes - before.used_bytes)
        return not before.accepting or gained_bytes > USED_SHARE * member.capacity_bytes

    def on_swim_message(self, peer: NodeId, message: SwimMessage) -> None:
        self._execute(self.swim.on_message(peer, message, self.ctx.now_ms))

    def tick(self, in_use: Iterable[NodeId] = ()) -> None:
        """Run SWIM's periodic work, and close idle sessions.

        `in_use` are the peers of running transfers, which end with their session but send no messages over it.
        """
        self._peer_table.mark_used(in_use)
        self._execute(self.swim.tick(self.ctx.now_ms))
        self.own_row.tick()
        if not 0 < self._review_due_ms - self.ctx.now_ms <= RANDOM_DIAL_MS:  # also if the clock was set back
            self._review_due_ms = self.ctx.now_ms + RANDOM_DIAL_MS
            self._review_rentals()
            self._search()
        self._peer_table.close_idle_sessions(needed=self.swim.session_peers())

    def wake(self) -> None:
        """Handle the timer `WAKE`."""
        self._execute(self.swim.wake(self.ctx.now_ms))

    def _execute(self, outputs: Iterable[Output]) -> None:
        """Turn SWIM's outputs into effects and changes of liveness."""
        for output in outputs:
            match output:
                case SendMessage():
                    self.ctx.send(output.peer, output.message)
                case NeedSession():
                    self._peer_table.dial(output.node)
                case Changed():
                    self._on_state_changed(output)
                case Twin():
                    self.ctx.report("error", "twin", output.why)
                    if output.yields:
                        self.twin = output
                case Wake():
                    self.ctx.emit(SetTimer(WAKE, output.at_ms))
                case Verdict():
                    self.ctx.emit(Admit(output.peer, output.instance, output.why))

    def _on_state_changed(self, changed: Changed) -> None:
        if changed.new is Standing.DEAD:
            self.ctx.report("warning", "peer_down", f"{changed.node} is down: {changed.why}")
        elif changed.new is Standing.LEFT:
            self.ctx.report("info", "peer_down", f"{changed.node} said goodbye")
        self.update_liveness(changed.node)

    def update_liveness(self, node: NodeId) -> None:
        """Update `alive` for a node. It is alive if SWIM says so and its member row is known."""
        row = self._rows.get(node)
        before = self.alive.get(node)
        if row is None or node == self.ctx.node or node in self.guests:
            return
        self._update_rings(row)
        if self.swim.is_alive(node) and node not in self.removed:
            self.alive[node] = row
            if before is None:
                self._peer_table.add(node, "" if node in self.peers else row.address, is_needed=True)
                self.gone.discard(node)
                self._changes.append(node)
            elif placement_fields(before) == placement_fields(row):
                return
            self.peers[node].died = False
            self.live.invalidate(before, row)
        elif before is not None:
            del self.alive[node]
            self._changes.append(node)
            self.peers[node].down_since_ms = self.ctx.now_ms
            self.peers[node].died = True
            self.live.invalidate(before, row)

    def _store_row(self, member: Member, is_last_seen: bool = False) -> None:
        node = member.node
        self._rows[node] = member
        self.guests.pop(node, None)
        if node == self.ctx.node:  # our own row may be from an earlier run
            return
        self.ctx.writers.record_store(node, member.store)
        if node in self.peers or is_last_seen or not self.is_rental(member) or self._age_ms(member) < REAP_MS:
            self._add_peer(member)
        else:
            self.gone.add(node)
            self._update_reported(node)

    def _add_peer(self, row: Member) -> None:
        """Add a member to `peers`, and have SWIM dial it unless it has left."""
        self._peer_table.add(row.node, row.address)
        self.gone.discard(row.node)
        if row.node in self.peers and row.node not in self.removed and row.presence is not Presence.LEFT:
            self.swim.list_hosts((row.node,))

    def _update_rings(self, row: Member) -> None:
        """Keep an unlisted node on the rings while it is alive, or is persistent and has not left."""
        node = row.node
        is_awaited = not row.ephemeral and row.presence is not Presence.LEFT
        belongs = (is_awaited or self.swim.is_alive(node)) and node not in self.removed
        before = self._unlisted.pop(node, None)
        if belongs and node not in self.ctx.fleet.hosts:
            self._unlisted[node] = row.domain
        if self._unlisted.get(node) != before:
            self._are_rings_outdated = True

    def _rebuild_rings(self) -> None:
        nodes = [*self.ctx.fleet.places, *self._unlisted.items()]
        if self.ctx.node not in self.ctx.fleet.hosts:
            nodes.append((self.ctx.node, self.own.domain))
        self._are_rings_outdated = False
        self.swim.set_rings(Rings.build(nodes))


def draw_instance(random: Random) -> int:
    """Return the random id of this run. It must be the first value drawn from `random`."""
    return random.getrandbits(63) | 1  # never 0, which means an unknown instance
